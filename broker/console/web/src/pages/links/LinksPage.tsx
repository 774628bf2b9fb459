import { forRole } from "~/components/forRole";
import { Page } from "~/components/Page";
import { Tabs } from "~/components/Tabs";
import { DefinitionList } from "./DefinitionList";
import { LinkStatus } from "./LinkStatus";

/** The status and the definitions need different tags, and neither tag implies the other. */
export function LinksPage() {
  return (
    <Page
      title="Shovels and federation"
      description="Links move messages between queues, exchanges, vhosts and clusters."
    >
      <Tabs
        tabs={{
          Status: forRole("monitoring", <LinkStatus />),
          Shovels: forRole("policymaker", <DefinitionList component="shovel" />),
          Upstreams: forRole("policymaker", <DefinitionList component="federation-upstream" />),
        }}
      />
    </Page>
  );
}
