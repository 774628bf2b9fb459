import { SendIcon } from "lucide-preact";
import { resource } from "~/api/client";
import type { ObjectRef } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import type { ChartSpec } from "~/components/charts/Chart";
import { Charts } from "~/components/charts/Charts";
import { useSampleOptions } from "~/components/charts/samples";
import { Facts } from "~/components/Facts";
import { Loaded } from "~/components/Loaded";
import { Notice } from "~/components/Notice";
import { DEFAULT_EXCHANGE, ObjectLink } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import { Pairs } from "~/components/Pairs";
import { plural, printable, yesNo } from "~/lib/format";
import { BindingsCard } from "~/pages/bindings/BindingsCard";
import { PublishDialog } from "~/pages/messages/PublishDialog";
import { ObjectProblems } from "~/pages/problems/ObjectProblems";
import { href } from "~/state/router";
import { DeleteExchangeDialog } from "./DeleteExchangeDialog";
import { ExchangeFeatures } from "./ExchangeFeatures";

const RATES: ChartSpec = {
  title: "Message rates",
  unit: "rate",
  series: { In: "message_stats.publish_in", Out: "message_stats.publish_out" },
};

export function ExchangePage({ vhost, name }: ObjectRef) {
  const query = useQuery(
    resource("/api/exchanges/{vhost}/{name}", vhost, name).with(useSampleOptions("msg_rates")),
  );
  const { data } = query;
  const actions = data && (
    <>
      {!data.internal && (
        <Button
          primary
          icon={SendIcon}
          opens={
            <PublishDialog
              vhost={vhost}
              exchange={name}
              delayed={data.type === "x-delayed-message"}
            />
          }
        >
          Publish
        </Button>
      )}
      <a class="button" href={href(["routing"], { vhost, exchange: name })}>
        Test routing
      </a>
      {!name.startsWith("amq.") && (
        <Button danger opens={<DeleteExchangeDialog exchange={data} />}>
          Delete
        </Button>
      )}
    </>
  );
  return (
    <Page
      title={name}
      parent={["Exchanges", "exchanges"]}
      description={`Vhost ${printable(vhost)}`}
      badges={data && <ExchangeFeatures exchange={data} />}
      actions={actions}
    >
      <Loaded query={query}>
        {(exchange) => (
          <>
            <ObjectProblems object="exchange" vhost={vhost} name={name} />
            <Charts specs={[RATES]} source={exchange}>
              <Card title="Details">
                <Facts
                  items={{
                    Type: exchange.type,
                    Durable: yesNo(exchange.durable),
                    "Auto-delete": yesNo(exchange.auto_delete),
                    Internal: yesNo(exchange.internal),
                    Policy: <ObjectLink kind="policy" vhost={vhost} name={exchange.policy ?? ""} />,
                    Arguments: <Pairs table={exchange.arguments} />,
                    Delayed: exchange.messages_delayed != null && (
                      <a href={href(["delayed"], { vhost })}>
                        {plural(exchange.messages_delayed, "message")}
                      </a>
                    ),
                  }}
                />
              </Card>
            </Charts>
            {name === DEFAULT_EXCHANGE ? (
              <Notice>
                The default exchange routes each message to the queue that its routing key names.
                Its bindings cannot be changed.
              </Notice>
            ) : (
              <>
                <BindingsCard vhost={vhost} name={name} side="source" />
                <BindingsCard vhost={vhost} name={name} side="destination" />
              </>
            )}
          </>
        )}
      </Loaded>
    </Page>
  );
}
