import { Page } from "~/components/Page";
import { hasRole } from "~/state/session";
import { LimitsCard } from "./LimitsCard";

export function LimitsPage() {
  return (
    <Page
      title="Limits"
      description="A limit refuses new connections, channels or queues. It does not close existing ones."
    >
      <LimitsCard owner="vhost" />
      {hasRole("administrator") && <LimitsCard owner="user" />}
    </Page>
  );
}
