import { useEffect, useState } from "preact/hooks";
import { api, resource } from "~/api/client";
import { itemsOf, type ObjectRef } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Name } from "~/components/Name";
import { Notice } from "~/components/Notice";
import { DEFAULT_EXCHANGE, ObjectLink } from "~/components/ObjectLink";
import { formatCount } from "~/lib/format";
import { href } from "~/state/router";

const MAX_LINKS = 10;

/** The queues that a routing key reaches or, without a key, all queues bound to the exchange. */
async function targetsOf(vhost: string, exchange: string, key?: string): Promise<string[]> {
  const name = exchange || DEFAULT_EXCHANGE;
  if (key !== undefined) {
    const body = { routing_key: key };
    return (await api.post("/api/exchanges/{vhost}/{name}/route", [vhost, name], body)).queues;
  }
  if (!exchange) return [];
  const bindings = resource("/api/exchanges/{vhost}/{name}/bindings/source", vhost, name);
  const toQueues = itemsOf(await bindings.load()).filter((it) => it.destination_type === "queue");
  return [...new Set(toQueues.map((it) => it.destination))];
}

/** Links to the queues that receive this queue's dead letters. */
export function DeadLetterTargets({ vhost, name }: ObjectRef) {
  const { data } = useQuery(resource("/api/queues/{vhost}/{name}/settings", vhost, name));
  const [exchange, key] = ["dead-letter-exchange", "dead-letter-routing-key"].map((wanted) => {
    const value = data?.find((setting) => setting.key === wanted)?.value;
    return typeof value === "string" ? value : undefined;
  });
  const [targets, setTargets] = useState<string[]>([]);
  useEffect(() => {
    setTargets([]);
    // Without the queues, the notice still links to the exchange, whose page explains the failure.
    if (exchange !== undefined) targetsOf(vhost, exchange, key).then(setTargets, () => {});
  }, [vhost, exchange, key]);

  if (exchange === undefined) return null;
  return (
    <Notice tone="accent">
      This queue sends its own dead letters to the exchange{" "}
      <ObjectLink kind="exchange" vhost={vhost} name={exchange} />.
      {targets.length > 0 && " Look for them in "}
      {targets.slice(0, MAX_LINKS).map((target, index) => (
        <span key={target}>
          {index > 0 && ", "}
          <a href={href(["queues", vhost, target], { tab: "dead-letters" })}>
            <Name>{target}</Name>
          </a>
        </span>
      ))}
      {targets.length > MAX_LINKS && ` and ${formatCount(targets.length - MAX_LINKS)} more`}
      {targets.length > 0 && "."}
    </Notice>
  );
}
