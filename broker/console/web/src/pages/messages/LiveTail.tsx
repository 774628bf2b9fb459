import { PauseIcon, PlayIcon, RadioIcon } from "lucide-preact";
import { useEffect, useRef, useState } from "preact/hooks";
import type { Resource } from "~/api/client";
import { ApiError, errorText } from "~/api/transport";
import type { ObjectRef, Schema } from "~/api/types";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Notice } from "~/components/Notice";
import { PAGE_SIZE } from "~/components/tables/Pager";
import { Table } from "~/components/tables/Table";
import { plural } from "~/lib/format";
import { useParameter } from "~/state/router";
import { MessageDialog } from "./MessageDialog";
import { messageColumns } from "./messageColumns";
import { SearchForm, useSearch } from "./SearchForm";

type Result = Schema["MessageSearch"];

const POLL_MILLIS = 1000;
const KEPT_MESSAGES = 200;
/** With a filter, each poll examines up to this many of the newest messages. */
const FILTERED_MESSAGES = 5000;

/** Follows the end of a stream. If the stream is faster than the page, it skips messages. */
export function LiveTail({ queue }: { queue: ObjectRef }) {
  const { source, hasCriteria } = useSearch(queue);
  const [isPaused, setPaused] = useState(false);
  const [run, setRun] = useState(0);
  function restart() {
    setPaused(false);
    setRun(run + 1);
  }
  const opened = useParameter("message");
  const newest = hasCriteria ? FILTERED_MESSAGES : PAGE_SIZE;
  return (
    <Card
      title="Live tail"
      description="The newest message is at the top. Following a stream stores no offset."
      actions={
        <Button icon={isPaused ? PlayIcon : PauseIcon} onClick={() => setPaused(!isPaused)}>
          {isPaused ? "Resume" : "Pause"}
        </Button>
      }
    >
      <SearchForm action="Filter" onSubmit={restart} />
      <Messages
        key={`${run} ${source.url}`}
        onRestart={restart}
        request={source.with({ newest, limit: 500 })}
        isPaused={isPaused || Boolean(opened)}
      />
      {opened && <MessageDialog key={opened} queue={queue} id={Number(opened)} />}
    </Card>
  );
}

interface Props {
  request: Resource<Result>;
  isPaused: boolean;
  onRestart(): void;
}

function Messages({ request, isPaused, onRestart }: Props) {
  // The parent's key replaces this component if the request changes.
  const [source] = useState(request);
  const [{ items, skipped }, setTail] = useState({ items: [] as Result["items"], skipped: 0 });
  const [error, setError] = useState("");
  const last = useRef<Result>();

  useEffect(() => {
    if (isPaused) return;
    let isCurrent = true;
    let timer: number | undefined;
    async function poll() {
      try {
        const before = last.current;
        const next = source.with({ from: before?.next, queue_id: before?.queue_id });
        const part = document.hidden ? undefined : await next.load();
        if (!isCurrent) return;
        if (part) {
          last.current = part;
          setError("");
          setTail((tail) => ({
            items: [...[...part.items].reverse(), ...tail.items].slice(0, KEPT_MESSAGES),
            skipped: tail.skipped + (before ? part.skipped : 0),
          }));
        }
      } catch (cause) {
        if (!isCurrent) return;
        setError(errorText(cause));
        if (cause instanceof ApiError && cause.status >= 400 && cause.status < 500) return;
      }
      timer = setTimeout(poll, POLL_MILLIS);
    }
    void poll();
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [isPaused, source]);

  const status = last.current ? "Waiting for messages" : "The stream has not responded yet";
  return (
    <>
      {error && (
        <Notice tone="danger" role="alert">
          The list is not up to date. {error} <Button onClick={onRestart}>Start again</Button>
        </Notice>
      )}
      {skipped > 0 && (
        <Notice tone="accent">
          Skipped {plural(skipped, "message")} to keep up with the stream. The Messages and Search
          tabs read every message.
        </Notice>
      )}
      <Table
        label="Newest messages"
        columns={messageColumns(items)}
        rows={items}
        rowKey={({ id }) => String(id)}
        empty={<Empty icon={RadioIcon} title={isPaused ? "Paused" : status} />}
      />
    </>
  );
}
