import { LayersIcon, ShuffleIcon } from "lucide-preact";
import type { Schema } from "~/api/types";
import { Name } from "~/components/Name";
import { Notice } from "~/components/Notice";
import { ObjectLink } from "~/components/ObjectLink";
import { Pairs } from "~/components/Pairs";
import { plural } from "~/lib/format";

interface Vertex {
  kind: "queue" | "exchange";
  name: string;
  step?: Schema["RoutingStep"];
  children: Vertex[];
}

/** Arranges breadth-first steps as a tree. An exchange is expanded once, so cycles end. */
function toTree(exchange: string, steps: Schema["RoutingStep"][]): Vertex {
  const root: Vertex = { kind: "exchange", name: exchange, children: [] };
  const expanded = new Map([[steps[0]?.source, root]]);
  for (const step of steps) {
    const kind = step.destination_type === "queue" ? "queue" : "exchange";
    const vertex: Vertex = { kind, name: step.destination, step, children: [] };
    expanded.get(step.source)?.children.push(vertex);
    if (kind === "exchange" && !expanded.has(vertex.name)) expanded.set(vertex.name, vertex);
  }
  return root;
}

const EDGE_LABELS: Record<string, string> = {
  binding: "binding",
  alternate: "alternate exchange",
  default: "queue name",
  internal: "stored internally",
};

function Branch({
  vhost,
  vertex: { kind, name, step, children },
}: {
  vhost: string;
  vertex: Vertex;
}) {
  const isDestination = kind === "queue" && step?.via !== "internal";
  return (
    <li>
      {step && (
        <div class="route-edge">
          <div>
            {Object.keys(step.arguments ?? {}).length > 0 ? (
              <Pairs table={step.arguments} />
            ) : step.binding_key ? (
              <code>
                <Name>{step.binding_key}</Name>
              </code>
            ) : (
              EDGE_LABELS[step.via]
            )}
          </div>
        </div>
      )}
      <div class={`route-vertex ${isDestination ? "accent" : "neutral"}`}>
        {kind === "queue" ? <LayersIcon /> : <ShuffleIcon />}
        <div>
          <div class="muted small">{kind}</div>
          <ObjectLink kind={kind} vhost={vhost} name={name} />
        </div>
      </div>
      {children.length > 0 && (
        <ul>
          {children.map((child) => (
            <Branch vhost={vhost} vertex={child} />
          ))}
        </ul>
      )}
    </li>
  );
}

/** Draws a route. The markup is a nested list, so a screen reader gets the same structure. */
export function RoutingDiagram({
  vhost,
  exchange,
  result,
}: {
  vhost: string;
  exchange: string;
  result: Schema["RoutingResult"];
}) {
  const count = result.queues.length;
  return (
    <>
      <Notice tone={count > 0 ? "good" : "warning"} role="status">
        <strong>The message would reach {count > 0 ? plural(count, "queue") : "no queue"}.</strong>{" "}
        {count === 0 && "It would be dropped, or returned if it is mandatory."}
        {result.truncated && "The diagram shows only the first steps."}
      </Notice>
      <ul class="route" aria-label="Route">
        <Branch vhost={vhost} vertex={toTree(exchange, result.steps)} />
      </ul>
    </>
  );
}
