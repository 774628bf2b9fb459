import { useState } from "preact/hooks";
import { api } from "~/api/client";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import type { SelectOption } from "~/components/forms/Select";
import { SelectField } from "~/components/forms/SelectField";
import { TextField } from "~/components/forms/TextField";
import { formatTime, quoted } from "~/lib/format";
import type { Client } from "./mqtt";

export const BAN_TYPES = {
  "client-id": { label: "Client id", hint: "The exact client id." },
  "client-id-pattern": { label: "Client id pattern", hint: "* matches any text, as in meter-*." },
  user: { label: "User", hint: "All MQTT clients that log in as this user." },
  address: { label: "Address", hint: "An IP address, or a network such as 10.1.0.0/16." },
};
export type BanType = keyof typeof BAN_TYPES;

const DURATIONS: SelectOption[] = [
  ["300", "5 minutes"],
  ["3600", "1 hour"],
  ["86400", "1 day"],
  ["604800", "1 week"],
  ["2592000", "30 days"],
  ["31536000", "1 year"],
];

interface Props {
  vhost: string;
  /** The client whose id, user and address the form proposes. */
  client_id?: string;
  connection?: Client["connection"];
}

export function BanDialog({ vhost, client_id, connection }: Props) {
  const [type, setType] = useState<BanType>("client-id");
  const proposed = {
    "client-id": client_id,
    "client-id-pattern": client_id,
    user: connection?.user,
    address: connection?.peer_host,
  }[type];
  async function submit(form: FormValues) {
    const ban = await api.post("/api/mqtt/{vhost}/bans", [vhost], {
      type,
      value: form.text("value"),
      reason: form.text("reason"),
      seconds: form.number("seconds"),
    });
    return `Banned ${quoted(ban.value)} until ${formatTime(ban.expires_ms)}.`;
  }
  return (
    <FormDialog
      title="Ban MQTT clients"
      action="Ban"
      loss={`All matching clients of the vhost ${quoted(vhost)} are disconnected, and cannot connect until the ban ends.`}
      onSubmit={submit}
    >
      <div class="fields">
        <SelectField
          label="Ban by"
          name="type"
          options={Object.entries(BAN_TYPES).map(([value, { label }]) => [value, label] as const)}
          onChange={(value) => setType(value as BanType)}
        />
        <SelectField label="Duration" name="seconds" options={DURATIONS} initial="3600" />
      </div>
      <TextField key={proposed} {...BAN_TYPES[type]} name="value" initial={proposed} required />
      <TextField label="Reason" name="reason" hint="Other administrators see this text." />
    </FormDialog>
  );
}
