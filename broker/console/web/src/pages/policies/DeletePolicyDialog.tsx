import { api, resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { FormDialog } from "~/components/forms/FormDialog";
import { Loaded } from "~/components/Loaded";
import { quoted } from "~/lib/format";
import type { PolicyKind } from "./PolicyList";
import { hasOutgrown, lossOf, OUTGROWN, PolicyPreview } from "./PolicyPreview";

export function DeletePolicyDialog({
  kind,
  policy: { vhost, name },
}: {
  kind: PolicyKind;
  policy: Schema["Policy"];
}) {
  const source = resource(`/api/${kind}/{vhost}/{name}/deletion-preview`, vhost, name);
  const query = useQuery(source, { live: false });
  const loss = query.data ? lossOf(query.data) : "";
  async function submit() {
    // The dialog reloads the shown preview after every attempt.
    if (query.data && hasOutgrown(await source.load(), query.data)) throw new Error(OUTGROWN);
    await api.delete(`/api/${kind}/{vhost}/{name}`, [vhost, name]);
    return `Deleted policy ${quoted(name)}.`;
  }
  return (
    <FormDialog
      title="Delete the policy"
      action="Delete"
      wide
      disabled={!query.data}
      onSubmit={submit}
      loss={`Matching queues and exchanges immediately lose the settings of ${quoted(name)}. ${loss}`}
      consent={loss}
    >
      <Loaded query={query}>{(preview) => <PolicyPreview preview={preview} />}</Loaded>
    </FormDialog>
  );
}
