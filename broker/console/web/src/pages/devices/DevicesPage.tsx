import { forRole } from "~/components/forRole";
import { Page } from "~/components/Page";
import { Tabs } from "~/components/Tabs";
import { BanList } from "./BanList";
import { ClientList } from "./ClientList";
import { useMqttVhost } from "./mqtt";
import { vhostNote } from "./parts";
import { TraceList } from "./TraceList";

export function DevicesPage() {
  const vhost = useMqttVhost();
  return (
    <Page title="Devices" description={`MQTT clients and offline sessions. ${vhostNote(vhost)}`}>
      <Tabs
        tabs={{
          Clients: <ClientList vhost={vhost} />,
          Bans: forRole("administrator", <BanList vhost={vhost} />),
          Traces: forRole("administrator", <TraceList vhost={vhost} />),
        }}
      />
    </Page>
  );
}
