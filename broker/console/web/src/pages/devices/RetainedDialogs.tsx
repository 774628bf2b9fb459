import { useState } from "preact/hooks";
import { api, resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Dialog } from "~/components/Dialog";
import { Facts } from "~/components/Facts";
import { FormDialog } from "~/components/forms/FormDialog";
import { Loaded } from "~/components/Loaded";
import { download } from "~/lib/download";
import { formatBytes, formatTime, plural, quoted } from "~/lib/format";
import { PayloadView } from "~/pages/messages/PayloadView";
import { payloadBytes } from "~/pages/messages/payload";
import { activeDialog } from "~/state/overlays";
import { setParameters } from "~/state/router";
import type { Retained } from "./mqtt";

/** One retained message. It opens from the URL, so that a link can point to it. */
export function RetainedDialog({ vhost, topic }: { vhost: string; topic: string }) {
  const source = resource("/api/mqtt/{vhost}/retained/{topic}", vhost, topic);
  const query = useQuery(source, { live: false });
  return (
    <Dialog title="Retained message" wide onClose={() => setParameters({ topic: "" })}>
      <div class="stack padded">
        <Loaded query={query}>{(message) => <RetainedView message={message} />}</Loaded>
      </div>
    </Dialog>
  );
}

function RetainedView({ message }: { message: Retained }) {
  const { topic, content, stored_bytes, expires_ms } = message;
  const bytes = content && payloadBytes(content);
  // The API cuts a large payload, and a file with a part of it would look complete.
  const save =
    bytes && bytes.length === content.payload_bytes
      ? () => download("retained-message.bin", bytes)
      : undefined;
  return (
    <>
      <Facts
        items={{
          Topic: topic,
          QoS: content?.qos,
          "Stored size": formatBytes(stored_bytes),
          Expires: expires_ms == null ? "never" : formatTime(expires_ms),
        }}
      />
      {content && <PayloadView message={content} onDownload={save} />}
    </>
  );
}

/** Deletes the messages of a topic or a filter. Closing the dialog stops after the current batch. */
export function DeleteRetainedDialog({ vhost, filter }: { vhost: string; filter: string }) {
  const [progress, setProgress] = useState<number>();
  const isWide = /[+#]/.test(filter);

  async function submit() {
    const dialog = activeDialog.value;
    let done = progress ?? 0;
    let after: string | undefined;
    setProgress(done);
    do {
      const options = { filter, after };
      const batch = await api.delete("/api/mqtt/{vhost}/retained", [vhost], undefined, { options });
      done += batch.deleted;
      setProgress(done);
      after = batch.next ?? undefined;
    } while (after !== undefined && activeDialog.value === dialog);
    const result = `Deleted ${plural(done, "retained message")}.`;
    return after === undefined ? result : `${result} The deletion was stopped before its end.`;
  }

  const subject = isWide ? "all retained messages that match" : "the retained message of";
  return (
    <FormDialog
      title={isWide ? "Delete retained messages" : "Delete the retained message"}
      action="Delete"
      loss={`This permanently deletes ${subject} ${quoted(filter)} in the vhost ${quoted(vhost)}. Subscribers are not notified.`}
      confirmText={isWide ? filter : undefined}
      onSubmit={submit}
    >
      {isWide && progress !== undefined && (
        <p role="status">Deleted {plural(progress, "message")} so far.</p>
      )}
    </FormDialog>
  );
}
