import type { Schema } from "~/api/types";
import { Facts } from "~/components/Facts";
import { Pairs } from "~/components/Pairs";
import { isTable } from "~/lib/fields";
import { UNKNOWN } from "~/lib/format";
import { DeathHistory, deathsOf, formatTimestamp } from "./DeathHistory";
import { PayloadView } from "./PayloadView";

interface Props {
  message: Schema["Message"] | Schema["QueuedMessage"];
  onDownload(): void;
}

export function MessageView({ message, onDownload }: Props) {
  const { headers, ...properties } = isTable(message.properties) ? message.properties : {};
  const { "x-death": deathHeader, ...otherHeaders } = isTable(headers) ? headers : {};
  const deaths = deathsOf(deathHeader);
  const time = formatTimestamp(properties.timestamp);
  if (time) properties.timestamp = `${time} (${properties.timestamp})`;
  return (
    <div class="stack">
      <Facts
        items={{
          Exchange: message.exchange || "(default)",
          "Routing key": message.routing_key || UNKNOWN,
          Properties: <Pairs table={properties} />,
          Headers: <Pairs table={deaths ? otherHeaders : headers} />,
        }}
      />
      {deaths && <DeathHistory deaths={deaths} />}
      <PayloadView message={message} onDownload={onDownload} />
    </div>
  );
}
