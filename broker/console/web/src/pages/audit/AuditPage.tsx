import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { refreshAll, useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { SelectField } from "~/components/forms/SelectField";
import { TextField } from "~/components/forms/TextField";
import { useSubmit } from "~/components/forms/useSubmit";
import { Loaded } from "~/components/Loaded";
import { MissingNodes } from "~/components/MissingNodes";
import { Notice } from "~/components/Notice";
import { Page } from "~/components/Page";
import { StateBadge } from "~/components/StateBadge";
import { CursorPager } from "~/components/tables/CursorPager";
import { actionsColumn, type Column, textColumn } from "~/components/tables/columns";
import { PAGE_SIZE } from "~/components/tables/Pager";
import { Table } from "~/components/tables/Table";
import { formatTime, plural } from "~/lib/format";
import { route, setParameters, visitCount } from "~/state/router";
import { useStore } from "~/state/store";
import { useVhost } from "~/state/vhosts";
import { AuditRecordDialog } from "./AuditRecordDialog";

const FILTERS = ["user", "action", "object", "address", "outcome", "since", "until"];
const ACTIONS = [
  "login",
  "queue",
  "exchange",
  "binding",
  "message",
  "policy",
  "user",
  "permission",
  "vhost",
  "definitions",
  "backup",
  "node",
];

const COLUMNS: Column<Schema["AuditRecord"]>[] = [
  { label: "Time", cell: ({ time }) => formatTime(time) },
  { label: "Action", cell: ({ action }) => <code>{action}</code> },
  textColumn("Object", "name"),
  textColumn("Vhost", "vhost"),
  textColumn("User", "user"),
  textColumn("Address", "address"),
  { label: "Outcome", cell: ({ outcome }) => <StateBadge state={outcome} /> },
  actionsColumn((entry) => <Button opens={<AuditRecordDialog entry={entry} />}>Details</Button>),
];

const toMillis = (localTime = "") => Date.parse(localTime) || undefined;

export function AuditPage() {
  const parameters = useStore(route).query;
  const filters = Object.fromEntries(FILTERS.map((name) => [name, parameters.get(name) ?? ""]));
  const options = {
    ...filters,
    since: toMillis(filters.since),
    until: toMillis(filters.until),
    vhost: useVhost(),
    cursor: parameters.get("cursor"),
    limit: PAGE_SIZE,
  };
  const query = useQuery(resource("/api/audit").with(options), { live: false });
  const { onSubmit } = useSubmit((form) => {
    setParameters({
      ...Object.fromEntries(FILTERS.map((name) => [name, form.text(name)])),
      cursor: "",
    });
    refreshAll();
  });
  return (
    <Page
      title="Audit log"
      description="Changes and logins on all nodes, newest first. Times are in your time zone."
    >
      <form key={useStore(visitCount)} class="card padded audit-filters" onSubmit={onSubmit}>
        <TextField label="User" name="user" initial={filters.user} />
        <TextField label="Action" name="action" initial={filters.action} suggestions={ACTIONS} />
        <TextField label="Object" name="object" initial={filters.object} />
        <TextField label="Address" name="address" initial={filters.address} />
        <TextField label="From" name="since" type="datetime-local" initial={filters.since} />
        <TextField label="Until" name="until" type="datetime-local" initial={filters.until} />
        <SelectField
          label="Outcome"
          name="outcome"
          initial={filters.outcome}
          options={[["", "Any"], "success", "failure", "unknown"]}
        />
        <div>
          <Button submit primary>
            Apply filters
          </Button>
        </div>
      </form>
      <Card>
        <Loaded query={query}>
          {({ items, missing, corrupt_lines, next }) => (
            <>
              <MissingNodes nodes={missing} />
              {corrupt_lines > 0 && (
                <Notice tone="warning">Skipped {plural(corrupt_lines, "corrupt line")}.</Notice>
              )}
              <Table
                label="Audit records"
                columns={COLUMNS}
                rows={items}
                rowKey={(row) => row.id}
              />
              <CursorPager parameter="cursor" next={next} />
            </>
          )}
        </Loaded>
      </Card>
    </Page>
  );
}
