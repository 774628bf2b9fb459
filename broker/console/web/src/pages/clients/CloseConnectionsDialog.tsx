import { api, removeEach } from "~/api/client";
import type { Schema } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { TextField } from "~/components/forms/TextField";
import { plural } from "~/lib/format";
import { returnToList } from "~/state/router";

export function CloseConnectionsDialog({ connections }: { connections: Schema["Connection"][] }) {
  const subject = plural(connections.length, "connection");
  async function submit(form: FormValues) {
    // A header value is a string of bytes.
    const headers = {
      "X-Reason": String.fromCharCode(...new TextEncoder().encode(form.text("reason"))),
    };
    await removeEach(connections, ({ name }) =>
      api.delete("/api/connections/{name}", [name], undefined, { headers }),
    );
    returnToList("connections");
    return `Closed ${subject}.`;
  }
  return (
    <FormDialog
      title={`Close ${subject}`}
      action="Disconnect"
      onSubmit={submit}
      loss="Exclusive queues, and auto-delete queues that lose their last consumer, are deleted with their messages. Unacknowledged messages are requeued. Clients may reconnect automatically."
    >
      <TextField
        label="Reason"
        name="reason"
        initial="Closed from the console"
        hint="The client receives this text."
        required
      />
    </FormDialog>
  );
}
