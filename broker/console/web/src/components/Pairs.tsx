import { isTable } from "~/lib/fields";
import { formatCount, formatValue, printable, UNKNOWN } from "~/lib/format";

const MAX_ENTRIES = 100;

/** Arguments, headers or a policy definition. */
export function Pairs({ table }: { table: unknown }) {
  const entries = isTable(table) ? Object.entries(table) : [];
  if (entries.length === 0) return <span class="muted">{UNKNOWN}</span>;
  return (
    <ul class="pairs">
      {entries.slice(0, MAX_ENTRIES).map(([key, value]) => (
        <li key={key}>
          <code>
            <span class="muted">{printable(key)}:</span> {printable(formatValue(value), 1000)}
          </code>
        </li>
      ))}
      {entries.length > MAX_ENTRIES && (
        <li>and {formatCount(entries.length - MAX_ENTRIES)} more</li>
      )}
    </ul>
  );
}
