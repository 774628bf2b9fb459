import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Badges } from "~/components/Badge";
import { Button } from "~/components/Button";
import { Loaded } from "~/components/Loaded";
import { Page } from "~/components/Page";
import { PermissionsCard } from "~/pages/permissions/PermissionsCard";
import { href } from "~/state/router";
import { DeleteUserDialog } from "./DeleteUserDialog";
import { SessionsCard } from "./SessionsCard";
import { UserDialog } from "./UserDialog";

export function UserPage({ name }: { name: string }) {
  const query = useQuery(resource("/api/users/{user}", name), { live: false });
  const { data } = query;
  const actions = data && (
    <>
      <a class="button" href={href(["audit"], { user: name })}>
        Activity
      </a>
      <Button opens={<UserDialog user={data} />}>Edit user</Button>
      <Button danger opens={<DeleteUserDialog name={name} />}>
        Delete
      </Button>
    </>
  );
  return (
    <Page
      title={name}
      parent={["Users", "users"]}
      badges={data && <Badges labels={[...data.tags, !data.password_hash && "no password"]} />}
      actions={actions}
    >
      <Loaded query={query}>
        {() => (
          <>
            <PermissionsCard kind="permissions" owner="user" name={name} />
            <PermissionsCard kind="topic-permissions" owner="user" name={name} />
            <SessionsCard user={name} />
          </>
        )}
      </Loaded>
    </Page>
  );
}
