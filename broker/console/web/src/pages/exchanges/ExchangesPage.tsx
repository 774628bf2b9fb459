import { PlusIcon } from "lucide-preact";
import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { Button } from "~/components/Button";
import { ObjectLink } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import { type Column, rateColumn, textColumn, wideOnly } from "~/components/tables/columns";
import { PagedList } from "~/components/tables/PagedList";
import { useVhost } from "~/state/vhosts";
import { AddExchangeDialog } from "./AddExchangeDialog";
import { ExchangeFeatures } from "./ExchangeFeatures";

const COLUMNS: Column<Schema["Exchange"]>[] = [
  {
    label: "Name",
    sort: "name",
    cell: ({ vhost, name }) => <ObjectLink kind="exchange" vhost={vhost} name={name} />,
  },
  wideOnly(textColumn("Vhost", "vhost")),
  { label: "Type", sort: "type", cell: (exchange) => <ExchangeFeatures exchange={exchange} /> },
  {
    label: "Policy",
    wideOnly: true,
    cell: ({ vhost, policy }) => <ObjectLink kind="policy" vhost={vhost} name={policy ?? ""} />,
  },
  rateColumn("In", "message_stats.publish_in"),
  rateColumn("Out", "message_stats.publish_out"),
];

export function ExchangesPage() {
  const vhost = useVhost();
  return (
    <Page
      title="Exchanges"
      actions={
        <Button primary icon={PlusIcon} opens={<AddExchangeDialog />}>
          Add exchange
        </Button>
      }
    >
      <PagedList<Schema["Exchange"]>
        noun="exchange"
        source={vhost ? resource("/api/exchanges/{vhost}", vhost) : resource("/api/exchanges")}
        columns={COLUMNS}
        emptyHint="You have no permissions in any vhost."
      />
    </Page>
  );
}
