import { api } from "~/api/client";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { TextField } from "~/components/forms/TextField";
import { VhostField } from "~/components/forms/VhostField";
import { textAt } from "~/lib/fields";
import { quoted } from "~/lib/format";
import { UserField } from "~/pages/users/UserField";
import type { Grant, PermissionScope } from "./PermissionsCard";

export function PermissionDialog({
  kind,
  owner,
  name,
  grant,
}: PermissionScope & { grant?: Grant }) {
  const isTopic = kind === "topic-permissions";
  async function submit(form: FormValues) {
    const { vhost, user } = grant ?? {
      vhost: form.text("vhost"),
      user: form.text("user"),
      [owner]: name,
    };
    const patterns = { write: form.text("write"), read: form.text("read") };
    if (isTopic)
      await api.put("/api/topic-permissions/{vhost}/{user}", [vhost, user], {
        ...patterns,
        exchange: form.text("exchange"),
      });
    else
      await api.put("/api/permissions/{vhost}/{user}", [vhost, user], {
        ...patterns,
        configure: form.text("configure"),
      });
    return "Saved the permission.";
  }
  const initial = (field: string, fallback = ".*") => (grant ? textAt(grant, field) : fallback);
  return (
    <FormDialog
      title={
        grant
          ? `Permission of ${quoted(grant.user)} in ${quoted(grant.vhost)}`
          : `Set a permission for ${quoted(name)}`
      }
      action="Save"
      onSubmit={submit}
    >
      {!grant && (owner === "user" ? <VhostField /> : <UserField />)}
      <p class="muted">
        Patterns are regular expressions for {isTopic ? "routing keys" : "queue and exchange names"}
        . <code>.*</code> allows everything, and an empty pattern allows nothing.
      </p>
      {isTopic ? (
        <TextField
          label="Exchange"
          name="exchange"
          initial={initial("exchange", "amq.topic")}
          readOnly={Boolean(grant)}
          required
        />
      ) : (
        <TextField
          label="Configure"
          name="configure"
          initial={initial("configure")}
          hint="Declare and delete."
        />
      )}
      <TextField
        label="Write"
        name="write"
        initial={initial("write")}
        hint={isTopic ? "Publish." : "Publish to an exchange, or bind a queue."}
      />
      <TextField
        label="Read"
        name="read"
        initial={initial("read")}
        hint={isTopic ? "Bind." : "Consume, browse and purge, or bind to an exchange."}
      />
    </FormDialog>
  );
}
