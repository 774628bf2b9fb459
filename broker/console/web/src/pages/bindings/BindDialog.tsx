import { useState } from "preact/hooks";
import { api } from "~/api/client";
import type { ObjectRef } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { ObjectField } from "~/components/forms/ObjectField";
import { SelectField } from "~/components/forms/SelectField";
import { TableEditor } from "~/components/forms/TableEditor";
import { TextField } from "~/components/forms/TextField";
import { quoted } from "~/lib/format";
import type { BindingSide } from "./BindingsCard";

export function BindDialog({ vhost, name, side }: ObjectRef & { side: BindingSide }) {
  const [toQueue, setToQueue] = useState(side !== "destination");
  async function submit(form: FormValues) {
    const other = form.text("other");
    const [source, destination] = side === "source" ? [name, other] : [other, name];
    const path = toQueue
      ? "/api/bindings/{vhost}/e/{source}/q/{queue}"
      : "/api/bindings/{vhost}/e/{source}/e/{destination}";
    await api.post(path, [vhost, source, destination], {
      routing_key: form.text("key"),
      arguments: form.table("arguments"),
    });
    return `Bound ${quoted(destination)} to ${quoted(source)}.`;
  }
  return (
    <FormDialog
      title={`Add a binding ${side === "source" ? "from" : "to"} ${quoted(name)}`}
      action="Bind"
      onSubmit={submit}
    >
      {side === "source" ? (
        <div class="fields">
          <SelectField
            label="Destination type"
            name="type"
            options={["queue", "exchange"]}
            onChange={(type) => setToQueue(type === "queue")}
          />
          <ObjectField
            label="Destination"
            name="other"
            kind={toQueue ? "queue" : "exchange"}
            vhost={vhost}
          />
        </div>
      ) : (
        <ObjectField label="From exchange" name="other" kind="exchange" vhost={vhost} />
      )}
      <TextField
        label="Binding key"
        name="key"
        hint="On a topic exchange, * matches one word and # matches any number of words."
      />
      <TableEditor
        label="Arguments"
        name="arguments"
        suggestions={[["Header match mode", "x-match", "text", "all or any"]]}
      />
    </FormDialog>
  );
}
