import { api, ensureAbsent, resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { TableEditor } from "~/components/forms/TableEditor";
import { TextField } from "~/components/forms/TextField";
import { VhostField } from "~/components/forms/VhostField";
import { Notice } from "~/components/Notice";
import type { FieldTable } from "~/lib/fields";
import { quoted } from "~/lib/format";
import { COMPONENTS, type Component } from "./components";
import { keysOfEnd, readEnd, ShovelEnd } from "./ShovelEnd";
import { readUris, UriField } from "./UriField";

const PATH = "/api/parameters/{component}/{vhost}/{name}";
const ENDS = ["src", "dest"] as const;

interface Props {
  component: Component;
  parameter?: Schema["Parameter"];
}

export function DefinitionDialog({ component, parameter }: Props) {
  const { noun, initial, keys } = COMPONENTS[component];
  const definition = (parameter?.value as FieldTable | undefined) ?? initial;
  const isShovel = component === "shovel";
  const ownKeys = isShovel ? ENDS.flatMap((end) => keysOfEnd(end, definition)) : ["uri"];
  const others = Object.entries(definition).filter(([key]) => !ownKeys.includes(key));
  async function submit(form: FormValues) {
    const { vhost, name } = parameter ?? { vhost: form.text("vhost"), name: form.text("name") };
    if (!parameter) {
      await ensureAbsent(resource(PATH, component, vhost, name), `The ${noun} ${quoted(name)}`);
    }
    const own = isShovel
      ? { ...readEnd("src", form, definition), ...readEnd("dest", form, definition) }
      : { uri: readUris(form, "uri") };
    await api.put(PATH, [component, vhost, name], { value: { ...form.table("others"), ...own } });
    return `Saved ${noun} ${quoted(name)}.`;
  }
  return (
    <FormDialog
      title={parameter ? `Edit ${noun} ${quoted(parameter.name)}` : `Add ${noun}`}
      action="Save"
      onSubmit={submit}
    >
      {!parameter && (
        <div class="fields">
          <TextField label="Name" name="name" required />
          <VhostField />
        </div>
      )}
      {isShovel ? (
        ENDS.map((end) => <ShovelEnd key={end} end={end} definition={definition} />)
      ) : (
        <UriField name="uri" definition={definition} />
      )}
      <Notice>
        A URI has the form amqps://USER:PASSWORD@HOST/VHOST. For this cluster, use amqp:///VHOST.
        Separate alternative URIs with spaces.
      </Notice>
      <TableEditor
        label="Other settings"
        name="others"
        initial={Object.fromEntries(others)}
        suggestions={keys}
      />
    </FormDialog>
  );
}

export function DeleteDefinitionDialog({ component, parameter: { vhost, name } }: Required<Props>) {
  const { noun, loss } = COMPONENTS[component];
  async function submit() {
    await api.delete(PATH, [component, vhost, name]);
    return `Deleted ${noun} ${quoted(name)}.`;
  }
  return (
    <FormDialog
      title={`Delete the ${noun}`}
      action="Delete"
      onSubmit={submit}
      loss={`The ${noun} ${quoted(name)} stops forwarding. ${loss}`}
    />
  );
}
