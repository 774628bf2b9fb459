import { api } from "~/api/client";
import { FormDialog } from "~/components/forms/FormDialog";
import { quoted } from "~/lib/format";
import type { Grant } from "./PermissionsCard";

export function RemoveGrantDialog({ grant }: { grant: Grant }) {
  const { vhost, user } = grant;
  async function submit() {
    if ("exchange" in grant)
      await api.delete("/api/topic-permissions/{vhost}/{user}/{exchange}", [
        vhost,
        user,
        grant.exchange,
      ]);
    else await api.delete("/api/permissions/{vhost}/{user}", [vhost, user]);
    return "Removed the permission.";
  }
  const loss =
    "exchange" in grant
      ? `The restriction is lost: ${quoted(user)} can then use every routing key on ${quoted(grant.exchange)}.`
      : `${quoted(user)} loses all access to vhost ${quoted(vhost)}.`;
  return <FormDialog title="Remove the permission" action="Remove" loss={loss} onSubmit={submit} />;
}
