import { PlusIcon } from "lucide-preact";
import { resource } from "~/api/client";
import { itemsOf, type Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Badges } from "~/components/Badge";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { ObjectLink } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import type { Column } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { yesNo } from "~/lib/format";
import { UserDialog } from "./UserDialog";

export function UsersPage() {
  // Each read of users writes an audit record, so this list does not poll.
  const users = useQuery(resource("/api/users"), { live: false });
  const permissions = useQuery(resource("/api/permissions"), { live: false }).data;
  const columns: Column<Schema["User"]>[] = [
    { label: "Name", sort: "name", cell: ({ name }) => <ObjectLink kind="user" name={name} /> },
    { label: "Tags", cell: ({ tags }) => <Badges labels={tags} /> },
    {
      label: "Vhosts",
      cell: ({ name }) =>
        permissions && (
          <Name>
            {permissions
              .filter((it) => it.user === name)
              .map((it) => it.vhost)
              .join(", ") || "No access"}
          </Name>
        ),
    },
    { label: "Password", cell: (user) => yesNo(user.password_hash) },
  ];
  return (
    <Page
      title="Users"
      actions={
        <Button primary icon={PlusIcon} opens={<UserDialog />}>
          Add user
        </Button>
      }
    >
      <Card>
        <Loaded query={users}>
          {(rows) => (
            <LocalTable
              label="Users"
              columns={columns}
              rows={itemsOf(rows)}
              rowKey={(row) => row.name}
              filterBy={(row) => row.name}
            />
          )}
        </Loaded>
      </Card>
    </Page>
  );
}
