import { RefreshCwIcon } from "lucide-preact";
import { resource } from "~/api/client";
import { errorText } from "~/api/transport";
import type { ObjectRef, Schema } from "~/api/types";
import { refreshAll, useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Loaded } from "~/components/Loaded";
import { Notice } from "~/components/Notice";
import { CursorPager } from "~/components/tables/CursorPager";
import { PAGE_SIZE } from "~/components/tables/Pager";
import { Table } from "~/components/tables/Table";
import { keyOf } from "~/lib/fields";
import { formatClock, quoted } from "~/lib/format";
import { toast } from "~/state/overlays";
import { hrefWith, navigate, useParameter } from "~/state/router";
import { useSelection } from "~/state/useSelection";
import { CopyFromStreamDialog } from "./CopyFromStreamDialog";
import { GetMessagesDialog } from "./GetMessagesDialog";
import { MessageDialog } from "./MessageDialog";
import { messageColumns } from "./messageColumns";
import { type MessageOperation, ProcessMessagesDialog } from "./ProcessMessagesDialog";
import { ROW_PREVIEW_BYTES } from "./payload";
import { SeekDialog } from "./SeekDialog";

/** A page ends after about a mebibyte, so fewer messages are requested if they are large. */
const PAGE_BYTES = 900_000;

interface Props {
  queue: ObjectRef & { messages_ready?: number | null; type?: string };
  /** The queue is the internal queue of a delayed exchange. */
  delayed?: boolean;
}

async function showNewest({ vhost, name }: ObjectRef) {
  try {
    const stream = await resource("/api/queues/{vhost}/{name}/offsets", vhost, name).load();
    const length = stream.next_offset - stream.first_offset;
    const fitting = Math.floor((PAGE_BYTES * length) / Math.max(stream.bytes, 1));
    const count = Math.min(Math.max(fitting, 1), PAGE_SIZE, length);
    navigate(hrefWith({ from: String(stream.next_offset - count) }));
    refreshAll();
  } catch (cause) {
    toast(errorText(cause), "danger");
  }
}

/** Lists messages without consuming them. It does not poll, so rows do not move under the pointer. */
export function MessageBrowser({ queue, delayed }: Props) {
  const [from, reason, source, opened] = [
    useParameter("from"),
    useParameter("reason"),
    useParameter("source"),
    useParameter("message"),
  ];
  const options = { from, reason, source, limit: PAGE_SIZE, truncate: ROW_PREVIEW_BYTES };
  const query = useQuery(
    resource("/api/queues/{vhost}/{name}/messages", queue.vhost, queue.name).with(options),
    { live: false },
  );
  const { items = [], queue_id, next } = query.data ?? {};
  const rowKey = (message: Schema["QueuedMessage"]) => keyOf(queue_id, message.id);
  const selection = useSelection(items, rowKey, ({ id }) => `message ${id}`);
  const isStream = queue.type === "stream";
  const ids = selection.rows.map(({ id }) => id);
  const onSelected = (operation: MessageOperation) => (
    <ProcessMessagesDialog
      operation={operation}
      queue={queue}
      selection={{ queue_id, ids }}
      total={ids.length}
    />
  );

  const selectionActions = delayed ? (
    <Button danger opens={onSelected("Cancel")}>
      Cancel delivery
    </Button>
  ) : (
    <>
      {selection.rows.every((it) => it.death) && (
        <Button opens={onSelected("Replay")}>Replay</Button>
      )}
      <Button opens={onSelected("Move")}>Move</Button>
      <Button danger opens={onSelected("Discard")}>
        Discard
      </Button>
    </>
  );
  const moveAll = (
    <ProcessMessagesDialog
      operation="Move"
      queue={queue}
      selection={{ queue_id, to: Number.MAX_SAFE_INTEGER }}
      total={Math.max(queue.messages_ready ?? 0, items.length)}
    />
  );
  const queueActions = (
    <>
      <Button icon={RefreshCwIcon} onClick={refreshAll}>
        Reload
      </Button>
      {isStream && <Button onClick={() => showNewest(queue)}>Newest</Button>}
      {isStream && <Button opens={<SeekDialog queue={queue} />}>Go to</Button>}
      {isStream && <Button opens={<CopyFromStreamDialog queue={queue} />}>Copy to queue</Button>}
      {!delayed && !reason && !isStream && (
        <>
          <Button opens={<GetMessagesDialog queue={queue} />}>Get messages</Button>
          <Button disabled={items.length === 0} opens={moveAll}>
            Move all
          </Button>
        </>
      )}
    </>
  );
  const empty =
    next == null ? (
      <Empty title="No messages to show">
        {isStream
          ? "This is the end of the stream."
          : "Messages that are delivered but not yet acknowledged are not listed."}
      </Empty>
    ) : (
      <Empty title="No matches in this part of the queue">Continue with the next page.</Empty>
    );
  const asOf = query.loadedAt ? ` As of ${formatClock(query.loadedAt)}.` : "";
  return (
    <Card
      title="Messages"
      description={`Browsing does not consume or reorder messages.${asOf}`}
      actions={
        ids.length > 0 ? (
          <>
            <span class="muted">{ids.length} selected</span>
            {selectionActions}
          </>
        ) : (
          queueActions
        )
      }
    >
      {reason && (
        <Notice tone="accent">
          Showing dead letters from {quoted(source)} with the reason {quoted(reason)}.{" "}
          <a href={hrefWith({ reason: "", source: "", from: "" })}>Show all messages</a>
        </Notice>
      )}
      <Loaded query={query}>
        {() => (
          <Table
            label="Messages"
            columns={messageColumns(items)}
            rows={items}
            rowKey={rowKey}
            selection={isStream ? undefined : selection}
            empty={empty}
          />
        )}
      </Loaded>
      <CursorPager parameter="from" next={next} />
      {opened && <MessageDialog key={opened} queue={queue} id={Number(opened)} />}
    </Card>
  );
}
