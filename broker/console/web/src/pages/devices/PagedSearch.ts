import { Resource } from "~/api/client";
import { PAGE_SIZE } from "~/components/tables/Pager";

/** This leaves time for the last request before `useQuery` gives up. */
const SEARCH_MILLIS = 20_000;

type Page<K extends string> = Record<K, unknown[]> & { next?: string | null };

/** A page of a search. The API searches for a limited time, so one page can take several requests. */
export class PagedSearch<K extends string, T extends Page<K>> extends Resource<T> {
  constructor(
    private readonly source: Resource<T>,
    /** The field that has the rows. */
    private readonly field: K,
  ) {
    super(source.path, source.options);
  }

  override async load(signal?: AbortSignal): Promise<T> {
    const deadline = Date.now() + SEARCH_MILLIS;
    let part = await this.source.with({ limit: PAGE_SIZE }).load(signal);
    const rows = [...part[this.field]];
    while (part.next != null && rows.length < PAGE_SIZE && Date.now() < deadline) {
      const rest = this.source.with({ after: part.next, limit: PAGE_SIZE - rows.length });
      part = await rest.load(signal);
      rows.push(...part[this.field]);
    }
    return { ...part, [this.field]: rows };
  }
}
