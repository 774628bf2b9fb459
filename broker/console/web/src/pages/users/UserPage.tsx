import { api, resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Badges } from "~/components/Badge";
import { Button } from "~/components/Button";
import { FormDialog } from "~/components/forms/FormDialog";
import { Loaded } from "~/components/Loaded";
import { Page } from "~/components/Page";
import { quoted } from "~/lib/format";
import { PermissionsCard } from "~/pages/permissions/PermissionsCard";
import { href, returnToList } from "~/state/router";
import { session } from "~/state/session";
import { SessionsCard } from "./SessionsCard";
import { UserDialog } from "./UserDialog";

function DeleteUserDialog({ name }: { name: string }) {
  async function submit() {
    await api.delete("/api/users/{user}", [name]);
    returnToList("users");
    return `Deleted user ${quoted(name)}.`;
  }
  const own =
    name === session.value?.user?.name
      ? " This is your own account, so you lose access to the console."
      : "";
  return (
    <FormDialog
      title="Delete the user"
      action="Delete"
      onSubmit={submit}
      loss={`This permanently deletes ${quoted(name)} with all permissions and limits, and closes the user's connections.${own}`}
    />
  );
}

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
