import { useState } from "preact/hooks";
import { api } from "~/api/client";
import type { Schema } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import type { SelectOption } from "~/components/forms/Select";
import { SelectField } from "~/components/forms/SelectField";
import { TextField } from "~/components/forms/TextField";
import { quoted } from "~/lib/format";
import type { Problem } from "~/state/health";
import { hasRole } from "~/state/session";

const DURATIONS: SelectOption[] = [
  ["3600", "1 hour"],
  ["86400", "1 day"],
  ["604800", "1 week"],
  ["0", "Until it is unmuted"],
];

export const mayMute = ({ vhost }: { vhost?: string | null }) =>
  hasRole(vhost ? "policymaker" : "administrator");

export async function unmute({ id, vhost }: Schema["Mute"]): Promise<string> {
  if (vhost) await api.delete("/api/vhosts/{vhost}/mutes/{id}", [vhost, id]);
  else await api.delete("/api/mutes/{id}", [id]);
  return "Unmuted the problem.";
}

export function MuteDialog({
  problem: { kind, title, object, vhost, name },
}: {
  problem: Problem;
}) {
  const noun = object === "clients" ? "reason" : object;
  const [scope, setScope] = useState("one");
  async function submit(form: FormValues) {
    const mute = {
      kind,
      name: scope === "one" ? (name ?? undefined) : undefined,
      name_pattern: scope === "pattern" ? form.text("pattern") : undefined,
      reason: form.text("reason"),
      seconds: form.number("seconds") || undefined,
    };
    if (vhost) await api.post("/api/vhosts/{vhost}/mutes", [vhost], mute);
    else await api.post("/api/mutes", [], mute);
    return "Muted the problem.";
  }
  return (
    <FormDialog title={`Mute ${quoted(title)}`} action="Mute" onSubmit={submit}>
      <p class="muted">
        A muted problem does not affect the cluster's status, for any user. It stays listed under
        Problems.
      </p>
      {name != null && (
        <SelectField
          label="Apply to"
          name="scope"
          options={[
            ["one", `Only the ${noun} ${quoted(name)}`],
            ["pattern", `Every ${noun} whose name matches a pattern`],
            ["all", `Every ${noun}${vhost ? ` in the vhost ${quoted(vhost)}` : ""}`],
          ]}
          onChange={setScope}
        />
      )}
      {scope === "pattern" && (
        <TextField
          label="Pattern"
          name="pattern"
          initial={name?.replace(/^(mqtt-subscription-).*/s, "$1*")}
          hint="* matches any text. For example, mqtt-subscription-meter-* covers those devices."
          required
        />
      )}
      <SelectField label="Duration" name="seconds" options={DURATIONS} initial="86400" />
      <TextField label="Reason" name="reason" hint="Other users see this text." />
    </FormDialog>
  );
}
