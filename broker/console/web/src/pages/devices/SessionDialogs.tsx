import { api } from "~/api/client";
import { FormDialog } from "~/components/forms/FormDialog";
import { plural, quoted } from "~/lib/format";
import { returnToList } from "~/state/router";
import type { Client } from "./mqtt";

const backlogOf = ({ messages_ready: ready, messages_unacknowledged: unacked }: Client) =>
  plural(ready == null || unacked == null ? undefined : ready + unacked, "message");

const willOf = ({ will }: Client) => (will ? " Its will is published." : "");

export function DisconnectDialog({ client }: { client: Client }) {
  const { vhost, client_id } = client;
  const endsSession = client.expiry_seconds === 0;
  async function submit() {
    await api.delete("/api/mqtt/{vhost}/clients/{client}/connection", [vhost, client_id]);
    if (endsSession) returnToList("devices");
    return `Disconnected ${quoted(client_id)}.`;
  }
  const session = endsSession
    ? `Its session ends, which deletes its subscriptions and ${backlogOf(client)}.`
    : "Its session keeps the subscriptions and messages.";
  return (
    <FormDialog
      title={`Disconnect ${quoted(client_id)}`}
      action="Disconnect"
      loss={`The client's connection is closed.${willOf(client)} ${session}`}
      onSubmit={submit}
    >
      <p class="muted">Most clients reconnect automatically. A ban prevents that.</p>
    </FormDialog>
  );
}

export function EndSessionDialog({ client }: { client: Client }) {
  const { vhost, client_id } = client;
  async function submit() {
    await api.delete("/api/mqtt/{vhost}/clients/{client}", [vhost, client_id]);
    returnToList("devices");
    return `Ended the session of ${quoted(client_id)}.`;
  }
  const connection = client.connected ? " The client is disconnected." : "";
  return (
    <FormDialog
      title={`End the session of ${quoted(client_id)}`}
      action="End session"
      loss={`This permanently deletes ${plural(client.subscription_count, "subscription")} and ${backlogOf(client)}.${connection}${willOf(client)}`}
      onSubmit={submit}
    >
      <p class="muted">The client can connect again, and then has to subscribe again.</p>
    </FormDialog>
  );
}
