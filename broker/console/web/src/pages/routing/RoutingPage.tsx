import { RouteIcon } from "lucide-preact";
import { useLayoutEffect, useState } from "preact/hooks";
import { api } from "~/api/client";
import type { ApiError } from "~/api/transport";
import type { Schema } from "~/api/types";
import { type Query, refreshAll, refreshCount } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Field } from "~/components/forms/Field";
import { ObjectField } from "~/components/forms/ObjectField";
import { Select } from "~/components/forms/Select";
import { TableEditor } from "~/components/forms/TableEditor";
import { TextField } from "~/components/forms/TextField";
import { useSubmit } from "~/components/forms/useSubmit";
import { Loaded } from "~/components/Loaded";
import { Page } from "~/components/Page";
import { type FieldTable, isTable } from "~/lib/fields";
import { setParameters, useParameter, visitCount } from "~/state/router";
import { useStore } from "~/state/store";
import { useDefaultVhost, vhostNames } from "~/state/vhosts";
import { RoutingDiagram } from "./RoutingDiagram";

function parseHeaders(text: string): FieldTable {
  try {
    const value: unknown = JSON.parse(text);
    return isTable(value) ? value : {};
  } catch {
    return {};
  }
}

/** The routing tester. Its input is in the URL, so that a result can be shared. */
export function RoutingPage() {
  const vhost = useDefaultVhost();
  const [exchange, key, headers] = [
    useParameter("exchange"),
    useParameter("key"),
    useParameter("headers"),
  ];
  const [result, setResult] = useState<Query<Schema["RoutingResult"]>>({});

  useLayoutEffect(() => {
    if (!vhost || !exchange) return;
    let isCurrent = true;
    function test() {
      setResult({});
      api
        .post("/api/exchanges/{vhost}/{name}/route", [vhost, exchange], {
          routing_key: key,
          headers: parseHeaders(headers),
        })
        .then(
          (data) => isCurrent && setResult({ data }),
          (error: ApiError) => isCurrent && setResult({ error }),
        );
    }
    test();
    const unsubscribe = refreshCount.subscribe(test);
    return () => {
      isCurrent = false;
      unsubscribe();
    };
  }, [vhost, exchange, key, headers]);

  const { failure, onSubmit } = useSubmit((form) => {
    const before = location.hash;
    setParameters({
      vhost,
      exchange: form.text("exchange"),
      key: form.text("key"),
      headers: JSON.stringify(form.table("headers")),
    });
    if (location.hash === before) refreshAll();
  });
  return (
    <Page
      title="Routing tester"
      description="See which queues a message would reach. Nothing is published."
    >
      <form key={useStore(visitCount)} class="card stack padded" onSubmit={onSubmit}>
        <div class="fields">
          <Field label="Vhost" name="vhost">
            {(attributes) => (
              <Select
                {...attributes}
                options={vhostNames.value}
                value={vhost}
                onChange={(next) => setParameters({ vhost: next })}
              />
            )}
          </Field>
          <ObjectField
            kind="exchange"
            vhost={vhost}
            label="Exchange"
            name="exchange"
            initial={exchange}
          />
          <TextField label="Routing key" name="key" initial={key} />
        </div>
        <TableEditor label="Headers" name="headers" initial={parseHeaders(headers)} />
        {failure}
        <div>
          <Button submit primary icon={RouteIcon}>
            Test routing
          </Button>
        </div>
      </form>
      <Card>
        {exchange ? (
          <Loaded query={result}>
            {(data) => <RoutingDiagram vhost={vhost} exchange={exchange} result={data} />}
          </Loaded>
        ) : (
          <Empty icon={RouteIcon} title="Choose an exchange">
            The diagram follows bindings and alternate exchanges to every queue.
          </Empty>
        )}
      </Card>
    </Page>
  );
}
