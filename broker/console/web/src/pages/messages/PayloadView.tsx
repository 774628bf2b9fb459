import { DownloadIcon } from "lucide-preact";
import { useMemo, useState } from "preact/hooks";
import { Badge } from "~/components/Badge";
import { Button } from "~/components/Button";
import { Select } from "~/components/forms/Select";
import { Name } from "~/components/Name";
import { formatBytes } from "~/lib/format";
import { hexDump, indentJson, PREVIEW_BYTES, payloadBytes } from "./payload";

interface Payload {
  payload: string;
  payload_encoding: string;
  payload_bytes: number;
}

/** The start of a payload, for a table's cell. */
export function payloadPreview({ payload, payload_encoding }: Payload) {
  if (payload_encoding === "base64") return <Badge>binary</Badge>;
  return (
    <code>
      <Name>{payload.replace(/\s+/g, " ")}</Name>
    </code>
  );
}

export function PayloadView({ message, onDownload }: { message: Payload; onDownload?(): void }) {
  const bytes = useMemo(() => payloadBytes(message).slice(0, PREVIEW_BYTES), [message]);
  const text = new TextDecoder().decode(bytes);
  const json = indentJson(text);
  const [chosen, setChosen] = useState("");
  const views = [...(json ? ["JSON"] : []), "Text", "Hex"];
  const usual = json ? "JSON" : message.payload_encoding === "base64" ? "Hex" : "Text";
  const view = views.includes(chosen) ? chosen : usual;
  return (
    <>
      <div class="row">
        <h3>Payload</h3>
        <span class="muted grow">
          {bytes.length < message.payload_bytes && `First ${formatBytes(bytes.length)} of `}
          {formatBytes(message.payload_bytes)}
        </span>
        <Select aria-label="Payload format" options={views} value={view} onChange={setChosen} />
        {onDownload && (
          <Button icon={DownloadIcon} onClick={onDownload}>
            Download
          </Button>
        )}
      </div>
      <pre class="code-block">
        {view === "Hex" ? hexDump(bytes) : view === "JSON" ? json : text}
      </pre>
    </>
  );
}
