import { useState } from "preact/hooks";
import { api, ensureAbsent, resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Checkbox } from "~/components/forms/Checkbox";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { SelectField } from "~/components/forms/SelectField";
import { type Suggestion, TableEditor } from "~/components/forms/TableEditor";
import { TextField } from "~/components/forms/TextField";
import { VhostField } from "~/components/forms/VhostField";
import { textAt } from "~/lib/fields";
import { quoted } from "~/lib/format";
import { href, navigate } from "~/state/router";

const TYPE_ARGUMENTS: Record<string, Suggestion[]> = {
  "x-consistent-hash": [
    ["Hash a header", "hash-header", "text"],
    ["Hash a property", "hash-property", "text", "message_id"],
  ],
  "x-recent-history": [["History length", "x-recent-history-length", "number"]],
  "x-message-deduplication": [
    ["Cache size", "x-cache-size", "number"],
    ["Cache TTL", "x-cache-ttl", "number", "Milliseconds"],
  ],
};

const STANDARD_TYPES = ["direct", "fanout", "topic", "headers"];

export function AddExchangeDialog() {
  const [type, setType] = useState("direct");
  const { data } = useQuery(resource("/api/overview").with({ columns: "exchange_types" }), {
    live: false,
  });
  const isDelayed = type === "x-delayed-message";
  async function submit(form: FormValues) {
    const [vhost, name] = [form.text("vhost"), form.text("name")];
    await ensureAbsent(
      resource("/api/exchanges/{vhost}/{name}", vhost, name),
      `Exchange ${quoted(name)}`,
    );
    await api.put("/api/exchanges/{vhost}/{name}", [vhost, name], {
      type,
      durable: form.checked("durable"),
      auto_delete: form.checked("auto_delete"),
      internal: form.checked("internal"),
      arguments: {
        ...(isDelayed && { "x-delayed-type": form.text("delayed_type") }),
        ...form.table("arguments"),
      },
    });
    navigate(href(["exchanges", vhost, name]));
    return `Added exchange ${quoted(name)}.`;
  }
  return (
    <FormDialog title="Add an exchange" action="Add exchange" onSubmit={submit}>
      <TextField label="Name" name="name" required />
      <div class="fields">
        <VhostField />
        <SelectField
          label="Type"
          name="type"
          initial={type}
          options={data?.exchange_types?.map((it) => textAt(it, "name")) ?? STANDARD_TYPES}
          onChange={setType}
        />
        {isDelayed && (
          <SelectField label="Routes like" name="delayed_type" options={STANDARD_TYPES} />
        )}
      </div>
      <div>
        <Checkbox label="Durable" name="durable" hint="survives restarts" initial />
        <Checkbox
          label="Auto-delete"
          name="auto_delete"
          hint="deleted together with its last binding"
        />
        <Checkbox label="Internal" name="internal" hint="clients cannot publish to it" />
      </div>
      <TableEditor
        label="Arguments"
        name="arguments"
        suggestions={[
          ["Alternate exchange", "alternate-exchange", "text"],
          ...(TYPE_ARGUMENTS[type] ?? []),
        ]}
      />
    </FormDialog>
  );
}
