import { api, resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Badges } from "~/components/Badge";
import { Button } from "~/components/Button";
import { Charts } from "~/components/charts/Charts";
import { useSampleOptions } from "~/components/charts/samples";
import { LENGTH_CHART, NETWORK_CHART, RATE_CHART } from "~/components/charts/specs";
import { FormDialog } from "~/components/forms/FormDialog";
import { Loaded } from "~/components/Loaded";
import { Page } from "~/components/Page";
import { plural, printable, quoted } from "~/lib/format";
import { PermissionsCard } from "~/pages/permissions/PermissionsCard";
import { href, navigate } from "~/state/router";
import { VhostDialog } from "./VhostDialog";

function DeleteVhostDialog({ vhost: { name, messages } }: { vhost: Schema["Vhost"] }) {
  async function submit() {
    await api.delete("/api/vhosts/{vhost}", [name]);
    navigate(href(["vhosts"], { vhost: "" }));
    return `Deleted vhost ${quoted(name)}.`;
  }
  const count = messages ? plural(messages, "message") : "messages";
  return (
    <FormDialog
      title="Delete the vhost"
      action="Delete"
      confirmText="delete"
      onSubmit={submit}
      loss={`This permanently deletes ${quoted(name)} with all its queues, exchanges, bindings, policies, permissions and ${count}. Its connections are closed.`}
    />
  );
}

export function VhostPage({ name }: { name: string }) {
  const query = useQuery(
    resource("/api/vhosts/{vhost}", name).with(
      useSampleOptions("lengths", "msg_rates", "data_rates"),
    ),
  );
  const { data } = query;
  const badges = data && (
    <Badges
      labels={[
        ...data.tags,
        data.protected_from_deletion && "protected from deletion",
        data.tracing && "tracing",
      ]}
    />
  );
  const actions = data && (
    <>
      <a class="button" href={href(["queues"], { vhost: name })}>
        Show queues
      </a>
      <Button opens={<VhostDialog vhost={data} />}>Edit vhost</Button>
      <Button
        danger
        disabled={data.protected_from_deletion}
        opens={<DeleteVhostDialog vhost={data} />}
      >
        Delete
      </Button>
    </>
  );
  return (
    <Page
      title={name}
      parent={["Virtual hosts", "vhosts"]}
      description={data && printable(data.description)}
      badges={badges}
      actions={actions}
    >
      <Loaded query={query}>
        {(vhost) => (
          <>
            <Charts specs={[LENGTH_CHART, RATE_CHART, NETWORK_CHART]} source={vhost} />
            <PermissionsCard kind="permissions" owner="vhost" name={name} />
            <PermissionsCard kind="topic-permissions" owner="vhost" name={name} />
          </>
        )}
      </Loaded>
    </Page>
  );
}
