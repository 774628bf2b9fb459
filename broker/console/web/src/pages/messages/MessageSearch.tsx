import { SearchIcon, SearchXIcon } from "lucide-preact";
import { useEffect, useState } from "preact/hooks";
import type { Resource } from "~/api/client";
import { errorText } from "~/api/transport";
import type { ObjectRef, Schema } from "~/api/types";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Meter } from "~/components/Meter";
import { Notice } from "~/components/Notice";
import { LocalTable } from "~/components/tables/LocalTable";
import { PAGE_SIZE } from "~/components/tables/Pager";
import { formatCount, plural } from "~/lib/format";
import { useParameter } from "~/state/router";
import { CopyFromStreamDialog } from "./CopyFromStreamDialog";
import { MessageDialog } from "./MessageDialog";
import { messageColumns } from "./messageColumns";
import { SearchForm, useSearch } from "./SearchForm";

type Result = Schema["MessageSearch"];

function merge(earlier: Result | undefined, part: Result): Result {
  // The first response skips only messages that were removed before the search.
  if (!earlier) return { ...part, skipped: 0 };
  return {
    ...part,
    items: [...earlier.items, ...part.items],
    scanned: earlier.scanned + part.scanned,
    skipped: earlier.skipped + part.skipped,
    partly_scanned: earlier.partly_scanned + part.partly_scanned,
  };
}

/** Searches a queue or a stream from its oldest message, one bounded request after another. */
export function MessageSearch({ queue }: { queue: ObjectRef & { type?: string } }) {
  const { source, hasCriteria } = useSearch(queue);
  const [run, setRun] = useState(0);
  const opened = useParameter("message");
  return (
    <Card
      title="Search"
      description="Searching does not consume or reorder messages."
      actions={
        queue.type === "stream" && (
          <Button opens={<CopyFromStreamDialog queue={queue} />}>Copy to queue</Button>
        )
      }
    >
      <SearchForm action="Search" onSubmit={() => setRun(run + 1)} />
      {hasCriteria ? (
        <Results key={`${run} ${source.url}`} request={source} />
      ) : (
        <Empty icon={SearchIcon} title="Find a message">
          Enter a text, a routing key or a header. A message must match all of them.
        </Empty>
      )}
      {opened && <MessageDialog key={opened} queue={queue} id={Number(opened)} />}
    </Card>
  );
}

function Results({ request }: { request: Resource<Result> }) {
  // The parent's key replaces this component if the request changes.
  const [source] = useState(request);
  const [result, setResult] = useState<Result>();
  // The search runs until it has this many matches. 0 stops it.
  const [wanted, setWanted] = useState(PAGE_SIZE);
  const [error, setError] = useState("");
  const items = result?.items ?? [];
  const isRunning = !result?.at_end && items.length < wanted;

  useEffect(() => {
    if (!isRunning) return;
    let isCurrent = true;
    const limit = wanted - (result?.items.length ?? 0);
    source
      .with({ from: result?.next, queue_id: result?.queue_id, limit })
      .load()
      .then((part) => isCurrent && setResult(merge(result, part)))
      .catch((cause) => {
        if (!isCurrent) return;
        setError(errorText(cause));
        setWanted(0);
      });
    return () => {
      isCurrent = false;
    };
  }, [isRunning, result, wanted, source]);

  function resume() {
    setError("");
    setWanted(items.length + PAGE_SIZE);
  }
  const scanned = result?.scanned ?? 0;
  const outcome = isRunning ? "Searching…" : result?.at_end ? "Finished." : "Paused.";
  return (
    <>
      {error && (
        <Notice tone="danger" role="alert">
          {error}
        </Notice>
      )}
      <div class="toolbar row search-progress">
        <span role="status">
          {outcome} Found {formatCount(items.length)} in {plural(scanned, "message")}.
        </span>
        {result?.remaining != null && !result.at_end && (
          <Meter
            label="Searched"
            value={scanned}
            limit={scanned + result.remaining}
            tone="accent"
          />
        )}
        {isRunning && <Button onClick={() => setWanted(0)}>Pause</Button>}
        {!isRunning && !result?.at_end && <Button onClick={resume}>Continue</Button>}
      </div>
      {result && <Omissions result={result} />}
      <LocalTable
        label="Matching messages"
        columns={messageColumns(items)}
        rows={items}
        rowKey={({ id }) => String(id)}
        empty={
          <Empty icon={SearchXIcon} title={result?.at_end ? "No matches" : "No matches yet"} />
        }
      />
    </>
  );
}

/** The places in which a message could be although the search has not found it. */
function Omissions({ result: { unacknowledged, partly_scanned, skipped } }: { result: Result }) {
  if (!unacknowledged && !partly_scanned && !skipped) return null;
  return (
    <Notice tone="accent">
      {Boolean(unacknowledged) &&
        `Consumers hold ${plural(unacknowledged, "unacknowledged message")}, which cannot be searched. `}
      {skipped > 0 &&
        `The stream's retention removed ${plural(skipped, "message")} ahead of the search. `}
      {partly_scanned > 0 &&
        `The search could not read all of ${plural(partly_scanned, "message")}, because of corruption or a payload above 1 MiB.`}
    </Notice>
  );
}
