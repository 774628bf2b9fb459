import type { ObjectRef } from "~/api/types";
import { Page } from "~/components/Page";
import { printable } from "~/lib/format";
import { MessageBrowser } from "./MessageBrowser";

export function DelayQueuePage(queue: ObjectRef) {
  return (
    <Page
      title={queue.name}
      parent={["Delayed messages", "delayed"]}
      description={`Vhost ${printable(queue.vhost)}. Select messages to cancel their delivery.`}
    >
      <MessageBrowser queue={queue} delayed />
    </Page>
  );
}
