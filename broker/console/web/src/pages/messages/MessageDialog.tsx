import { useState } from "preact/hooks";
import { resource } from "~/api/client";
import { errorText } from "~/api/transport";
import type { ObjectRef } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Dialog } from "~/components/Dialog";
import { Empty } from "~/components/Empty";
import { Loaded } from "~/components/Loaded";
import { Notice } from "~/components/Notice";
import { download } from "~/lib/download";
import { formatBytes } from "~/lib/format";
import { setParameters } from "~/state/router";
import { MessageView } from "./MessageView";
import { PREVIEW_BYTES, payloadBytes } from "./payload";

const MAX_DOWNLOAD_BYTES = 16 * 1024 * 1024;
const GONE = "The message is no longer ready in this queue";

const close = () => setParameters({ message: "" });

/** One message of the browser. It opens from the URL, so that a link can point to it. */
export function MessageDialog({ queue, id }: { queue: ObjectRef; id: number }) {
  const source = resource("/api/queues/{vhost}/{name}/messages", queue.vhost, queue.name).with({
    from: id,
    limit: 1,
  });
  const query = useQuery(source.with({ truncate: PREVIEW_BYTES }), { live: false });
  const [failure, setFailure] = useState("");

  async function save() {
    try {
      const [message] = (await source.with({ truncate: MAX_DOWNLOAD_BYTES }).load()).items;
      if (message?.id !== id) throw new Error(`${GONE}.`);
      if (message.truncated)
        throw new Error(`The download limit is ${formatBytes(MAX_DOWNLOAD_BYTES)}.`);
      download(`message-${id}.bin`, payloadBytes(message));
    } catch (cause) {
      setFailure(errorText(cause));
    }
  }

  return (
    <Dialog title={`Message ${id}`} wide onClose={close}>
      <div class="stack padded">
        {failure && (
          <Notice tone="danger" role="alert">
            {failure}
          </Notice>
        )}
        <Loaded query={query}>
          {({ items: [message] }) => {
            if (message?.id !== id)
              return <Empty title={GONE}>It was delivered, has expired or was removed.</Empty>;
            if (message.corrupt)
              return (
                <Notice tone="danger">The stored message is corrupt and cannot be read.</Notice>
              );
            return <MessageView message={message} onDownload={save} />;
          }}
        </Loaded>
      </div>
    </Dialog>
  );
}
