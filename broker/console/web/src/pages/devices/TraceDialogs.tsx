import { api } from "~/api/client";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import type { SelectOption } from "~/components/forms/Select";
import { SelectField } from "~/components/forms/SelectField";
import { TextField } from "~/components/forms/TextField";
import { quoted } from "~/lib/format";
import { href, navigate } from "~/state/router";
import { type ClientRef, traceHref } from "./mqtt";

const DURATIONS: SelectOption[] = [
  ["60", "1 minute"],
  ["300", "5 minutes"],
  ["900", "15 minutes"],
  ["3600", "1 hour"],
];

export function StartTraceDialog({ vhost, client_id }: { vhost: string; client_id?: string }) {
  async function submit(form: FormValues) {
    const trace = await api.post("/api/mqtt/{vhost}/traces", [vhost], {
      client_id: client_id ?? form.text("client_id"),
      seconds: form.number("seconds"),
    });
    navigate(traceHref(trace));
    return "Started the trace.";
  }
  return (
    <FormDialog
      title={client_id ? `Trace ${quoted(client_id)}` : "Trace a client"}
      action="Start trace"
      onSubmit={submit}
    >
      <p class="muted">
        A trace records the client's packets on all nodes, without credentials and payloads. It
        replaces an earlier trace of this client id and deletes that trace's packets.
      </p>
      {!client_id && (
        <TextField
          label="Client id"
          name="client_id"
          hint="The client does not have to be connected."
          required
        />
      )}
      <SelectField label="Duration" name="seconds" options={DURATIONS} initial="300" />
    </FormDialog>
  );
}

export function DeleteTraceDialog({ trace: { vhost, client_id } }: { trace: ClientRef }) {
  async function submit() {
    await api.delete("/api/mqtt/{vhost}/traces/{client}", [vhost, client_id]);
    navigate(href(["devices"], { tab: "traces", vhost }));
    return "Deleted the trace.";
  }
  return (
    <FormDialog
      title={`Delete the trace of ${quoted(client_id)}`}
      action="Delete"
      loss="This stops the trace and deletes its packets. Download them first if you need them."
      onSubmit={submit}
    />
  );
}
