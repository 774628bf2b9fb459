import { useState } from "preact/hooks";
import { api } from "~/api/client";
import { errorText } from "~/api/transport";
import type { ObjectRef, Schema } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { ObjectField } from "~/components/forms/ObjectField";
import { TextField } from "~/components/forms/TextField";
import { Notice } from "~/components/Notice";
import { plural, quoted } from "~/lib/format";
import { activeDialog } from "~/state/overlays";
import { route } from "~/state/router";
import { useStore } from "~/state/store";
import { SEARCH_FIELDS } from "./SearchForm";

function selectionOf(form: FormValues): Schema["StreamSelection"] {
  const text = (name: string) => form.text(name) || undefined;
  const offset = (name: string) => (text(name) ? form.number(name) : undefined);
  function time(name: string) {
    if (!text(name)) return undefined;
    const millis = new Date(form.text(name)).getTime();
    if (Number.isNaN(millis)) throw new Error(`“Stored ${name}” is not a valid time.`);
    return Math.max(millis, 0);
  }
  return {
    target: form.text("target"),
    text: text("text"),
    routing_key: text("routing_key"),
    header: text("header"),
    header_value: text("header_value"),
    since: time("since"),
    until: time("until"),
    from: offset("from"),
    before: offset("before"),
  };
}

/** Copies messages from a stream in batches. Closing the dialog stops after the current batch. */
export function CopyFromStreamDialog({ queue }: { queue: ObjectRef }) {
  const { query } = useStore(route);
  const [status, setStatus] = useState("");

  async function submit(form: FormValues) {
    const dialog = activeDialog.value;
    const body = selectionOf(form);
    const sums = { count: 0, removed: 0, mayLackStart: false };
    const summary = () =>
      [
        `Copied ${plural(sums.count, "message")}.`,
        sums.removed > 0 && `Retention removed ${plural(sums.removed, "unread message")}.`,
        sums.mayLackStart && "Retention may have removed the start of the time range.",
      ]
        .filter(Boolean)
        .join(" ");
    setStatus("");
    try {
      for (;;) {
        const batch = await api.post(
          "/api/queues/{vhost}/{name}/messages/copy",
          [queue.vhost, queue.name],
          body,
        );
        sums.count += batch.count;
        sums.removed += batch.removed;
        sums.mayLackStart ||= batch.may_lack_start;
        Object.assign(body, { from: batch.next, before: batch.end, queue_id: batch.queue_id });
        setStatus(summary());
        if (batch.failure) throw new Error(batch.failure);
        if (batch.next >= batch.end) break;
        if (activeDialog.value !== dialog) throw new Error("the dialog was closed");
      }
    } catch (cause) {
      if (!body.queue_id) throw cause;
      throw new Error(
        `${summary()} To continue, start at offset ${body.from} and end before offset ${body.before}. Cause: ${errorText(cause)}`,
      );
    }
    // A toast disappears, so the dialog stays open if messages may be missing.
    const hasGaps = sums.removed > 0 || sums.mayLackStart;
    if (hasGaps) setStatus(`Finished. ${summary()}`);
    return hasGaps && activeDialog.value === dialog ? undefined : summary();
  }

  return (
    <FormDialog title="Copy messages to a queue" action="Copy messages" onSubmit={submit}>
      <p>
        The messages of {quoted(queue.name)} that meet all conditions are appended to the target
        queue, in order. The stream keeps them.
      </p>
      <ObjectField kind="queue" vhost={queue.vhost} label="Target queue" name="target" />
      <TextField label="Stored since" name="since" type="datetime-local" />
      <TextField label="Stored until" name="until" type="datetime-local" />
      {SEARCH_FIELDS.map(([name, label, hint]) => (
        <TextField
          key={name}
          label={label}
          name={name}
          hint={hint}
          initial={query.get(name) ?? ""}
        />
      ))}
      <TextField label="Start at offset" name="from" type="number" min={0} />
      <TextField label="End before offset" name="before" type="number" min={0} />
      {status && (
        <Notice tone="accent" role="status">
          {status}
        </Notice>
      )}
    </FormDialog>
  );
}
