import { resource } from "~/api/client";
import type { ObjectRef, Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Card } from "~/components/Card";
import { Loaded } from "~/components/Loaded";
import { type Column, countColumn, textColumn } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";

const COLUMNS: Column<Schema["StoredOffset"]>[] = [
  textColumn("Consumer", "name"),
  countColumn("Offset", "offset"),
  countColumn("Lag", "lag"),
];

/** The offsets that the broker stores for the named consumers of a stream. */
export function StreamOffsets({ vhost, name }: ObjectRef) {
  const query = useQuery(resource("/api/queues/{vhost}/{name}/offsets", vhost, name));
  const { data } = query;
  const range =
    data &&
    `The stream retains offsets from ${data.first_offset}. The next message gets offset ${data.next_offset}.`;
  return (
    <Card title="Stored offsets" description={range}>
      <Loaded query={query}>
        {({ consumers }) => (
          <LocalTable
            label="Stored offsets"
            columns={COLUMNS}
            rows={consumers}
            rowKey={(row) => row.name}
          />
        )}
      </Loaded>
    </Card>
  );
}
