import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Badges } from "~/components/Badge";
import { Button } from "~/components/Button";
import { Charts } from "~/components/charts/Charts";
import { useSampleOptions } from "~/components/charts/samples";
import { LENGTH_CHART, NETWORK_CHART, RATE_CHART } from "~/components/charts/specs";
import { Loaded } from "~/components/Loaded";
import { Page } from "~/components/Page";
import { printable } from "~/lib/format";
import { PermissionsCard } from "~/pages/permissions/PermissionsCard";
import { href } from "~/state/router";
import { DeleteVhostDialog } from "./DeleteVhostDialog";
import { VhostDialog } from "./VhostDialog";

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
            <Charts specs={[LENGTH_CHART, RATE_CHART, NETWORK_CHART]} source={vhost} vhost={name} />
            <PermissionsCard kind="permissions" owner="vhost" name={name} />
            <PermissionsCard kind="topic-permissions" owner="vhost" name={name} />
          </>
        )}
      </Loaded>
    </Page>
  );
}
