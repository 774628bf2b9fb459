import { Page } from "~/components/Page";
import { Tabs } from "~/components/Tabs";
import { PolicyList } from "./PolicyList";

export function PoliciesPage() {
  return (
    <Page
      title="Policies"
      description="Policies change the settings of all queues or exchanges whose names match a pattern."
    >
      <Tabs
        tabs={{
          Policies: <PolicyList kind="policies" />,
          "Operator policies": <PolicyList kind="operator-policies" />,
        }}
      />
    </Page>
  );
}
