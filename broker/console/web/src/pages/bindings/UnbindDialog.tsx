import { api } from "~/api/client";
import type { Schema } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import { quoted } from "~/lib/format";

export function UnbindDialog({ binding }: { binding: Schema["Binding"] }) {
  const { vhost, source, destination, properties_key } = binding;
  async function submit() {
    const path =
      binding.destination_type === "queue"
        ? "/api/bindings/{vhost}/e/{source}/q/{queue}/{properties_key}"
        : "/api/bindings/{vhost}/e/{source}/e/{destination}/{properties_key}";
    await api.delete(path, [vhost, source, destination, properties_key]);
    return "Removed the binding.";
  }
  const loss = `${quoted(destination)} stops receiving the messages from ${quoted(source)} that only this binding (key ${quoted(binding.routing_key)}) matches. An auto-delete exchange is deleted together with its last binding.`;
  return <FormDialog title="Remove the binding" action="Unbind" loss={loss} onSubmit={submit} />;
}
