import { api } from "~/api/client";
import { FormDialog } from "~/components/forms/FormDialog";
import { quoted } from "~/lib/format";

export function RevokeSessionsDialog({ user, id }: { user: string; id?: string }) {
  const subject = id ? "the session" : "all sessions";
  async function submit() {
    if (id) await api.delete("/api/users/{user}/sessions/{id}", [user, id]);
    else await api.delete("/api/users/{user}/sessions", [user]);
    return `Revoked ${subject}.`;
  }
  return (
    <FormDialog
      title={`Revoke ${subject}`}
      action="Revoke"
      onSubmit={submit}
      loss={`${quoted(user)} is logged out of ${subject} and loses any unsaved input. AMQP connections stay open.`}
    />
  );
}
