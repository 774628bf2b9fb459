import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Name } from "~/components/Name";
import { plural } from "~/lib/format";
import { NodeTile } from "./NodeTile";

/** The nodes, grouped by zone. */
export function ClusterMap({ cluster }: { cluster: Schema["Cluster"] }) {
  const figures = useQuery(resource("/api/nodes")).data;
  const nodes = cluster.nodes.toSorted((a, b) =>
    a.name.localeCompare(b.name, "en", { numeric: true }),
  );
  const zones = [...Map.groupBy(nodes, (node) => node.zone)].sort(([a], [b]) => a.localeCompare(b));
  return (
    <>
      <div class={zones.length === nodes.length ? "zones side-by-side" : "zones"}>
        {zones.map(([zone, members]) => (
          <div class="stack tight" key={zone}>
            <div class="row">
              <h2>
                {zone ? (
                  <>
                    Zone <Name>{zone}</Name>
                  </>
                ) : (
                  "No zone"
                )}
              </h2>
              <span class="muted">{plural(members.length, "node")}</span>
            </div>
            <div class="zone">
              {members.map((member) => (
                <NodeTile
                  key={member.id}
                  member={member}
                  shards={cluster.shards}
                  figures={figures?.find((it) => it.name === member.name)}
                />
              ))}
            </div>
          </div>
        ))}
      </div>
      <p class="row muted small">
        Each square is a replica of a shard: <span class="replica leader" /> leader{" "}
        <span class="replica" /> follower <span class="replica behind" /> catching up or unreachable
      </p>
    </>
  );
}
