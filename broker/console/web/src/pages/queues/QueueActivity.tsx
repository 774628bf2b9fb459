import type { Schema } from "~/api/types";
import { Charts } from "~/components/charts/Charts";
import { LENGTH_CHART, RATE_CHART } from "~/components/charts/specs";
import { ConsumersCard } from "~/pages/clients/ConsumersCard";
import { QueueDiscards } from "./QueueDiscards";

export function QueueActivity({ queue }: { queue: Schema["Queue"] }) {
  return (
    <>
      <Charts specs={[LENGTH_CHART, RATE_CHART]} source={queue} />
      <ConsumersCard consumers={queue.consumer_details ?? []} queue={queue} />
      <QueueDiscards discards={queue.discards} />
    </>
  );
}
