import type { FormValues } from "~/components/forms/FormValues";
import { TextField } from "~/components/forms/TextField";
import type { FieldTable } from "~/lib/fields";

/** A link can have several URIs, and uses one of them at a time. */
export function UriField({ name, definition }: { name: string; definition: FieldTable }) {
  return (
    <TextField label="URI" name={name} initial={[definition[name]].flat().join(" ")} required />
  );
}

export function readUris(form: FormValues, name: string): string | string[] {
  const uris = form
    .text(name)
    .trim()
    .split(/\s+(?=amqps?:)/i);
  return uris.length > 1 ? uris : uris.join();
}
