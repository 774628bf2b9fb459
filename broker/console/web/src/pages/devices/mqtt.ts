// The types and URLs that the pages of MQTT devices share.

import type { Schema } from "~/api/types";
import { href } from "~/state/router";
import { useDebounced } from "~/state/useDebounced";
import { useDefaultVhost } from "~/state/vhosts";

export type Client = Schema["MqttClient"];
export type Retained = Schema["RetainedMessage"];
export type Ban = Schema["MqttBan"];
export type Trace = Schema["MqttTrace"];
export type TracePart = Schema["MqttTracePage"];
export type Packet = TracePart["packets"][number];

/** A list can read all sessions or bans of a vhost, so it refreshes less often than other pages. */
export const LIST_PACE = { minSeconds: 10 };

export interface ClientRef {
  vhost: string;
  client_id: string;
}

export const traceHref = ({ vhost, client_id }: ClientRef) =>
  href(["devices", vhost, client_id, "trace"]);

/** The API lists one vhost at a time, so "All vhosts" shows the default one. */
export const useMqttVhost = () => useDefaultVhost() || "/";

const SEARCH_DELAY_MILLIS = 400;

/** A search can read a whole vhost, so it waits longer for the next key than other filters do. */
export const useSearchText = (text: string) => useDebounced(text, SEARCH_DELAY_MILLIS);

/** The client id in the name of a persistent or a clean session's queue. */
export const clientOfQueue = (name: string) =>
  name.match(/^mqtt-subscription-(.+)(?:qos1|-.{22})$/s)?.[1];
