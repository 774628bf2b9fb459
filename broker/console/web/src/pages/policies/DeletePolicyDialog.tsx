import { api } from "~/api/client";
import type { Schema } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import { quoted } from "~/lib/format";
import type { PolicyKind } from "./PolicyList";

export function DeletePolicyDialog({
  kind,
  policy: { vhost, name },
}: {
  kind: PolicyKind;
  policy: Schema["Policy"];
}) {
  async function submit() {
    await api.delete(`/api/${kind}/{vhost}/{name}`, [vhost, name]);
    return `Deleted policy ${quoted(name)}.`;
  }
  return (
    <FormDialog
      title="Delete the policy"
      action="Delete"
      onSubmit={submit}
      loss={`Matching queues and exchanges immediately lose the settings of ${quoted(name)}, including its dead lettering. A matching policy with a lower priority then applies.`}
    />
  );
}
