import { SearchIcon } from "lucide-preact";
import { resource } from "~/api/client";
import type { ObjectRef } from "~/api/types";
import { Button } from "~/components/Button";
import { TextField } from "~/components/forms/TextField";
import { useSubmit } from "~/components/forms/useSubmit";
import { hrefWith, navigate, route } from "~/state/router";
import { useStore } from "~/state/store";
import { ROW_PREVIEW_BYTES } from "./payload";

/** The criteria have the same names in the page's URL and in the API. */
export const SEARCH_FIELDS = [
  ["text", "Text", "In the payload, key or properties"],
  ["routing_key", "Routing key", "May contain * and #"],
  ["header", "Header", "The name of a header"],
  ["header_value", "Header value", "Its exact value"],
] as const;

/** The search request for the criteria in the URL. */
export function useSearch({ vhost, name }: ObjectRef) {
  const { query } = useStore(route);
  const criteria = Object.fromEntries(
    SEARCH_FIELDS.map(([field]) => [field, query.get(field) ?? ""]),
  );
  const source = resource("/api/queues/{vhost}/{name}/messages/search", vhost, name).with({
    ...criteria,
    truncate: ROW_PREVIEW_BYTES,
  });
  return { source, hasCriteria: Object.values(criteria).some(Boolean) };
}

export function SearchForm({ action, onSubmit }: { action: string; onSubmit(): void }) {
  const { query } = useStore(route);
  const form = useSubmit((values) => {
    const criteria = SEARCH_FIELDS.map(([name]) => [name, values.text(name)]);
    navigate(hrefWith(Object.fromEntries(criteria)));
    onSubmit();
  });
  return (
    <form class="toolbar message-search" onSubmit={form.onSubmit}>
      {SEARCH_FIELDS.map(([name, label, hint]) => {
        const value = query.get(name) ?? "";
        // The key resets the field when the browser's history changes the URL.
        return (
          <TextField key={name + value} label={label} name={name} hint={hint} initial={value} />
        );
      })}
      <Button submit primary icon={SearchIcon}>
        {action}
      </Button>
    </form>
  );
}
