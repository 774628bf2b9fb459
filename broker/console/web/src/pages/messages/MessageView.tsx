import { DownloadIcon } from "lucide-preact";
import { useMemo, useState } from "preact/hooks";
import type { Schema } from "~/api/types";
import { Button } from "~/components/Button";
import { Facts } from "~/components/Facts";
import { Select } from "~/components/forms/Select";
import { Pairs } from "~/components/Pairs";
import { isTable } from "~/lib/fields";
import { formatBytes, UNKNOWN } from "~/lib/format";
import { DeathHistory, deathsOf, formatTimestamp } from "./DeathHistory";
import { hexDump, indentJson, PREVIEW_BYTES, payloadBytes } from "./payload";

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
  const bytes = useMemo(() => payloadBytes(message).slice(0, PREVIEW_BYTES), [message]);
  const text = new TextDecoder().decode(bytes);
  const json = indentJson(text);
  const [view, setView] = useState(
    json ? "JSON" : message.payload_encoding === "base64" ? "Hex" : "Text",
  );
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
      <div class="row">
        <h3>Payload</h3>
        <span class="muted grow">
          {bytes.length < message.payload_bytes && `First ${formatBytes(bytes.length)} of `}
          {formatBytes(message.payload_bytes)}
        </span>
        <Select
          aria-label="Payload format"
          options={[...(json ? ["JSON"] : []), "Text", "Hex"]}
          value={view}
          onChange={setView}
        />
        <Button icon={DownloadIcon} onClick={onDownload}>
          Download
        </Button>
      </div>
      <pre class="code-block">
        {view === "Hex" ? hexDump(bytes) : view === "JSON" ? json : text}
      </pre>
    </div>
  );
}
