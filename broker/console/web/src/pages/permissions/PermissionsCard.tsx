import { KeyRoundIcon, PlusIcon } from "lucide-preact";
import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { ObjectLink } from "~/components/ObjectLink";
import { actionsColumn, type Column } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { keyOf, textAt } from "~/lib/fields";
import { formatValue } from "~/lib/format";
import { PermissionDialog } from "./PermissionDialog";
import { RemoveGrantDialog } from "./RemoveGrantDialog";

export type Grant = Schema["Permission"] | Schema["TopicPermission"];

export interface PermissionScope {
  kind: "permissions" | "topic-permissions";
  /** The kind of object that `name` identifies. */
  owner: "user" | "vhost";
  name: string;
}

const TEXTS = {
  permissions: {
    title: "Permissions",
    empty: "A user needs a permission in a vhost to connect to it.",
  },
  "topic-permissions": {
    title: "Topic permissions",
    empty: "Without a topic permission, all routing keys are allowed.",
  },
};

const patternColumn = (label: string): Column<Grant> => ({
  label,
  cell: (grant) => (
    <code>
      <Name>{formatValue(textAt(grant, label.toLowerCase()))}</Name>
    </code>
  ),
});

export function PermissionsCard(scope: PermissionScope) {
  const { kind, owner, name } = scope;
  const { title, empty } = TEXTS[kind];
  const query = useQuery<Grant[]>(
    owner === "user"
      ? resource(`/api/users/{user}/${kind}`, name)
      : resource(`/api/vhosts/{vhost}/${kind}`, name),
  );
  const other = owner === "user" ? "vhost" : "user";
  const columns: Column<Grant>[] = [
    {
      label: other === "user" ? "User" : "Vhost",
      sort: other,
      cell: (grant) => <ObjectLink kind={other} name={grant[other]} />,
    },
    ...[kind === "permissions" ? "Configure" : "Exchange", "Write", "Read"].map(patternColumn),
    actionsColumn((grant) => (
      <>
        <Button opens={<PermissionDialog {...scope} grant={grant} />}>Edit</Button>
        <Button danger opens={<RemoveGrantDialog grant={grant} />}>
          Remove
        </Button>
      </>
    )),
  ];
  return (
    <Card
      title={title}
      actions={
        <Button icon={PlusIcon} opens={<PermissionDialog {...scope} />}>
          {kind === "permissions" ? "Set permission" : "Set topic permission"}
        </Button>
      }
    >
      <Loaded query={query}>
        {(rows) => (
          <LocalTable
            label={title}
            columns={columns}
            rows={rows}
            rowKey={(row) => keyOf(row[other], textAt(row, "exchange"))}
            empty={
              <Empty icon={KeyRoundIcon} title={`No ${title.toLowerCase()}`}>
                {empty}
              </Empty>
            }
          />
        )}
      </Loaded>
    </Card>
  );
}
