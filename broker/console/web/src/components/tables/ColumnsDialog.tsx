import { Dialog } from "~/components/Dialog";
import { Checkbox } from "~/components/forms/Checkbox";
import { setParameters, useParameter } from "~/state/router";
import type { Column } from "./columns";

/** The columns that the URL selects. The first column names the row and is always shown. */
export function useVisibleColumns<T>(columns: Column<T>[]): Column<T>[] {
  const chosen = useParameter("columns");
  if (!chosen) return columns.filter((column) => !column.optional);
  return columns
    .filter(({ label }, index) => index === 0 || chosen.split(",").includes(label))
    .map((column) => ({ ...column, wideOnly: false }));
}

export function ColumnsDialog<T>({ columns }: { columns: Column<T>[] }) {
  const visible = useVisibleColumns(columns).map(({ label }) => label);
  function toggle(label: string, shown: boolean) {
    setParameters({
      columns: (shown ? [...visible, label] : visible.filter((it) => it !== label)).join(","),
    });
  }
  return (
    <Dialog title="Columns">
      <div class="fields padded">
        {columns.slice(1).map(({ label }) => (
          <Checkbox
            key={label}
            name={label}
            label={label}
            initial={visible.includes(label)}
            onChange={(shown) => toggle(label, shown)}
          />
        ))}
      </div>
    </Dialog>
  );
}
