import { Resource } from "~/api/client";
import type { Packet, TracePart } from "./mqtt";

export const KEPT_PACKETS = 20_000;
/** One refresh reads at most this many responses, so that it ends even if the client is faster. */
const REQUESTS_MAX = 20;

/** The packets that the page has read, oldest first. `dropped` covers the whole trace. */
export interface Recorded extends TracePart {
  /** The number of older packets that the page no longer keeps. */
  forgotten: number;
}

function append(before: Recorded | undefined, part: TracePart): Recorded {
  const packets: Packet[] = [...(before?.packets ?? []), ...part.packets];
  return {
    ...part,
    packets: packets.slice(-KEPT_PACKETS),
    dropped: (before?.dropped ?? 0) + part.dropped,
    forgotten: (before?.forgotten ?? 0) + Math.max(0, packets.length - KEPT_PACKETS),
  };
}

/** A trace with all its packets. Each load requests only the packets since the previous load. */
export class Recording extends Resource<Recorded> {
  private recorded: Recorded | undefined;

  constructor(private readonly source: Resource<TracePart>) {
    super(source.path);
  }

  override async load(signal?: AbortSignal): Promise<Recorded> {
    let { recorded } = this;
    for (let requests = 1; ; requests++) {
      const part = await this.source.with({ cursor: recorded?.cursor }).load(signal);
      // The cursor is not valid for a trace that has replaced the previous one.
      const isReplaced = recorded && recorded.trace.created_ms !== part.trace.created_ms;
      recorded = isReplaced ? undefined : append(recorded, part);
      this.recorded = recorded;
      if (recorded && (!part.has_more || requests >= REQUESTS_MAX)) return recorded;
    }
  }
}
