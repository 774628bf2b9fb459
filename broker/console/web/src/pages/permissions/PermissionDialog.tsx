import { useState } from "preact/hooks";
import { api } from "~/api/client";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { SelectField } from "~/components/forms/SelectField";
import { TextField } from "~/components/forms/TextField";
import { VhostField } from "~/components/forms/VhostField";
import { textAt } from "~/lib/fields";
import { quoted } from "~/lib/format";
import { UserField } from "~/pages/users/UserField";
import type { Grant, PermissionScope } from "./PermissionsCard";
import { grantRole, ROLES, RoleFields } from "./RoleFields";

export function PermissionDialog({
  kind,
  owner,
  name,
  grant,
}: PermissionScope & { grant?: Grant }) {
  const isTopic = kind === "topic-permissions";
  const hasRoles = !isTopic && !grant;
  const [role, setRole] = useState(hasRoles ? "publisher" : "custom");
  async function submit(form: FormValues) {
    const { vhost, user } = grant ?? {
      vhost: form.text("vhost"),
      user: form.text("user"),
      [owner]: name,
    };
    const patterns = { write: form.text("write"), read: form.text("read") };
    if (role !== "custom") await grantRole(vhost, user, role, form.text("pattern"));
    else if (isTopic)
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
      {hasRoles && <SelectField label="Role" name="role" options={ROLES} onChange={setRole} />}
      {role === "custom" ? (
        <PatternFields isTopic={isTopic} grant={grant} />
      ) : (
        <RoleFields role={role} />
      )}
    </FormDialog>
  );
}

function PatternFields({ isTopic, grant }: { isTopic: boolean; grant?: Grant }) {
  // A topic permission only restricts, so a new one starts with everything that was allowed before.
  const initial = (field: string, fallback = isTopic ? ".*" : "") =>
    grant ? textAt(grant, field) : fallback;
  return (
    <>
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
    </>
  );
}
