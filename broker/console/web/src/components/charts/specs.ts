// Charts that several pages show.

import type { ChartSpec } from "./Chart";

export const LENGTH_CHART: ChartSpec = {
  title: "Queued messages",
  unit: "count",
  series: { Ready: "messages_ready", Unacknowledged: "messages_unacknowledged" },
};

export const RATE_CHART: ChartSpec = {
  title: "Message rates",
  unit: "rate",
  series: {
    Published: "message_stats.publish",
    Delivered: "message_stats.deliver_get",
    Acked: "message_stats.ack",
    Redelivered: "message_stats.redeliver",
  },
};

export const NETWORK_CHART: ChartSpec = {
  title: "Network traffic",
  unit: "byteRate",
  series: { Received: "recv_oct", Sent: "send_oct" },
};

export const CHURN_CHART: ChartSpec = {
  title: "Churn",
  unit: "rate",
  series: {
    "Connections opened": "connection_created",
    "Channels opened": "channel_created",
    "Queues created": "queue_created",
    "Queues deleted": "queue_deleted",
  },
};
