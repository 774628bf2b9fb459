import { api } from "~/api/client";
import { FormDialog } from "~/components/forms/FormDialog";
import { Notice } from "~/components/Notice";
import { quoted } from "~/lib/format";
import { LIMIT_OWNERS, type LimitOwner, type LimitRow } from "./LimitDialog";

export function RemoveLimitDialog({ owner, limit }: { owner: LimitOwner; limit: LimitRow }) {
  async function submit() {
    await api.delete(LIMIT_OWNERS[owner].path, [limit.subject, limit.name]);
    return "Removed the limit.";
  }
  return (
    <FormDialog
      title="Remove the limit"
      action="Remove"
      onSubmit={submit}
      loss={`The ${owner} ${quoted(limit.subject)} is then no longer restricted by ${limit.name}.`}
    >
      {owner === "user" && <Notice>A change ends this user's console sessions.</Notice>}
    </FormDialog>
  );
}
