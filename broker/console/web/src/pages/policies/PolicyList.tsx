import { PlusIcon } from "lucide-preact";
import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { Pairs } from "~/components/Pairs";
import { actionsColumn, type Column, countColumn, textColumn } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { keyOf } from "~/lib/fields";
import { hasRole } from "~/state/session";
import { useVhost } from "~/state/vhosts";
import { DeletePolicyDialog } from "./DeletePolicyDialog";
import { PolicyDialog } from "./PolicyDialog";

const KINDS = {
  policies: {
    title: "Policies",
    needs: "policymaker",
    rule: "Only the matching policy with the highest priority applies.",
  },
  "operator-policies": {
    title: "Operator policies",
    needs: "administrator",
    rule: "Operator policies cap the values of policies and arguments.",
  },
} as const;

export type PolicyKind = keyof typeof KINDS;

export function PolicyList({ kind }: { kind: PolicyKind }) {
  const { title, needs, rule } = KINDS[kind];
  const vhost = useVhost();
  const query = useQuery(
    vhost ? resource(`/api/${kind}/{vhost}`, vhost) : resource(`/api/${kind}`),
  );
  const columns: Column<Schema["Policy"]>[] = [
    textColumn("Name", "name"),
    textColumn("Vhost", "vhost"),
    {
      label: "Pattern",
      cell: (row) => (
        <code>
          <Name>{row.pattern}</Name>
        </code>
      ),
    },
    textColumn("Applies to", "apply-to"),
    countColumn("Priority", "priority"),
    { label: "Definition", kind: "prose", cell: (row) => <Pairs table={row.definition} /> },
    actionsColumn(
      (row) =>
        hasRole(needs) && (
          <>
            <Button opens={<PolicyDialog kind={kind} policy={row} />}>Edit</Button>
            <Button danger opens={<DeletePolicyDialog kind={kind} policy={row} />}>
              Delete
            </Button>
          </>
        ),
    ),
  ];
  return (
    <Card
      title={title}
      description={rule}
      actions={
        hasRole(needs) ? (
          <Button primary icon={PlusIcon} opens={<PolicyDialog kind={kind} />}>
            Add policy
          </Button>
        ) : (
          <span class="muted">Changes need the {needs} tag.</span>
        )
      }
    >
      <Loaded query={query}>
        {(rows) => (
          <LocalTable
            label={title}
            columns={columns}
            rows={rows}
            rowKey={(row) => keyOf(row.vhost, row.name)}
            filterBy={(row) => row.name}
          />
        )}
      </Loaded>
    </Card>
  );
}
