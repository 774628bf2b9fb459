import { Badges } from "~/components/Badge";
import { Page } from "~/components/Page";
import { printable } from "~/lib/format";
import { session } from "~/state/session";
import { useStore } from "~/state/store";
import { SessionsCard } from "./SessionsCard";

export function AccountPage() {
  const { name = "", tags = [] } = useStore(session)?.user ?? {};
  return (
    <Page
      title="Account"
      description={`Logged in as ${printable(name)}`}
      badges={<Badges labels={tags} />}
    >
      <SessionsCard user={name} />
    </Page>
  );
}
