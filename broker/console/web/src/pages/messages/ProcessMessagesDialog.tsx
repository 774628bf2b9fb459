import { useState } from "preact/hooks";
import { api } from "~/api/client";
import type { ObjectRef, Schema } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { ObjectField } from "~/components/forms/ObjectField";
import { Meter } from "~/components/Meter";
import { plural, quoted } from "~/lib/format";
import { activeDialog } from "~/state/overlays";

const OPERATIONS = {
  Replay: {
    route: "replay",
    past: "Replayed",
    text: "Each message returns to the queue in which it was dead-lettered.",
  },
  Move: { route: "replay", past: "Moved", text: "Each message is appended to the target queue." },
  Discard: {
    route: "discard",
    past: "Discarded",
    text: "Discarded messages are not dead-lettered.",
  },
  Cancel: { route: "discard", past: "Cancelled", text: "Cancelled messages are never delivered." },
} as const;

export type MessageOperation = keyof typeof OPERATIONS;

interface Props {
  operation: MessageOperation;
  queue: ObjectRef;
  selection: Schema["MessageSelection"];
  total: number;
}

/** Replays, moves or discards messages in batches. Closing the dialog stops after the current batch. */
export function ProcessMessagesDialog({ operation, queue, selection, total }: Props) {
  const { route: endpoint, past, text } = OPERATIONS[operation];
  const [progress, setProgress] = useState<number>();

  async function submit(form: FormValues) {
    const dialog = activeDialog.value;
    const body = { ...selection, target: form.text("target") || undefined };
    let done = progress ?? 0;
    setProgress(done);
    do {
      const batch = await api.post(
        `/api/queues/{vhost}/{name}/messages/${endpoint}`,
        [queue.vhost, queue.name],
        body,
      );
      done += batch.count;
      setProgress(done);
      if (batch.failure)
        throw new Error(
          `Stopped after ${plural(done, "message")}; the others are still in this queue. Cause: ${batch.failure}`,
        );
      body.from = batch.next;
      // The total ends the loop even if publishers refill the queue as fast as it is emptied.
    } while (body.from != null && done < total && activeDialog.value === dialog);
    return `${past} ${plural(done, "message")}.`;
  }

  const loss =
    endpoint === "discard" &&
    `This permanently deletes ${plural(total, "message")} from ${quoted(queue.name)}. ${text}`;
  return (
    <FormDialog
      title={`${operation} ${plural(total, "message")}`}
      action={`${operation} messages`}
      loss={loss}
      onSubmit={submit}
    >
      {selection.reason && selection.source && (
        <p>
          These messages were dead-lettered in {quoted(selection.source)} with the reason{" "}
          {quoted(selection.reason)}.
        </p>
      )}
      {!loss && (
        <p>
          {text} It is removed from {quoted(queue.name)} only after the copy is confirmed, so an
          interruption can duplicate a message but cannot lose it.
        </p>
      )}
      {operation === "Move" && (
        <ObjectField kind="queue" vhost={queue.vhost} label="Target queue" name="target" />
      )}
      {progress !== undefined && (
        <div role="status">
          <Meter label={past} value={progress} limit={total} tone="accent" />
        </div>
      )}
    </FormDialog>
  );
}
