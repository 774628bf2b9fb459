import { useLayoutEffect, useState } from "preact/hooks";
import { type ApiError, errorText } from "~/api/transport";
import type { Schema } from "~/api/types";
import type { Query } from "~/api/useQuery";
import { refreshAll } from "~/api/useQuery";
import { Dialog } from "~/components/Dialog";
import { Checkbox } from "~/components/forms/Checkbox";
import { FormDialog } from "~/components/forms/FormDialog";
import { Loaded } from "~/components/Loaded";
import { Notice } from "~/components/Notice";
import { keyOf } from "~/lib/fields";
import { plural, quoted } from "~/lib/format";
import { closeDialog } from "~/state/overlays";
import { ImportSummary } from "./ImportSummary";

type Report = Schema["ImportReport"];

interface Props {
  action: "Import" | "Restore";
  subject: string;
  /** The backup, if this is a restore. */
  backup?: Schema["Backup"];
  run(options: { dry_run: boolean; prune: boolean } & RestoreOptions): Promise<Report>;
}

interface RestoreOptions {
  without_links?: boolean;
  resubscribe?: boolean;
  allow_unencrypted?: boolean;
}

const deletions = (report?: Report) =>
  keyOf(
    report?.deleted,
    report?.entries
      .filter((it) => it.action === "delete")
      .map((it) => [it.kind, it.vhost, it.name]),
  );

/** An import that changes the current user ends the session, so an earlier refresh would hide the result. */
function closeResult(): void {
  closeDialog();
  refreshAll();
}

/** Shows what an import or restore would change, applies it on request, and shows the result. */
export function DiffDialog({ action, subject, backup, run }: Props) {
  const [prune, setPrune] = useState(false);
  const [options, setOptions] = useState<RestoreOptions>(
    backup?.messages ? { without_links: true } : {},
  );
  const [preview, setPreview] = useState<Query<Report>>({});
  const [result, setResult] = useState<Report>();

  useLayoutEffect(() => {
    setPreview({});
    run({ dry_run: true, prune, ...options }).then(
      (data) => setPreview({ data }),
      (error: ApiError) => setPreview({ error }),
    );
  }, [run, prune, options]);

  async function submit() {
    // Clients may have declared objects since the preview. These must not be deleted unseen.
    const current = prune ? await run({ dry_run: true, prune, ...options }) : preview.data;
    if (deletions(current) !== deletions(preview.data)) {
      setPreview({ data: current });
      throw new Error("The definitions have changed since the preview. Review the new list.");
    }
    setResult(await run({ dry_run: false, prune, ...options }));
    return undefined;
  }

  if (result)
    return (
      <Dialog title={`${action} result`} wide onClose={closeResult}>
        <div class="stack padded">
          <ImportSummary report={result} />
        </div>
      </Dialog>
    );
  const { created = 0, changed = 0, deleted = 0 } = preview.data ?? {};
  const loss =
    deleted > 0 &&
    `This permanently deletes ${plural(deleted, "object")}. Deleted queues and vhosts lose all their messages.`;
  return (
    <FormDialog
      title={`${action} ${quoted(subject)}`}
      action={action}
      wide
      loss={loss}
      confirmText={loss ? "delete" : undefined}
      disabled={created + changed + deleted === 0}
      skipRefresh
      onSubmit={submit}
    >
      {/* A node runs one import at a time, so the option is locked while a preview loads. */}
      <fieldset disabled={!preview.data && !preview.error}>
        <Checkbox
          label="Also delete objects that the file does not contain"
          name="prune"
          onChange={setPrune}
        />
        {backup && (
          <Checkbox
            label="Start no shovels and federation links"
            name="without_links"
            hint="For a rehearsal, or until you have restored the messages"
            initial={Boolean(backup.messages)}
            onChange={(without_links) => setOptions({ ...options, without_links })}
          />
        )}
        {backup && (
          <Checkbox
            label="Resubscribe MQTT clients that have been connected since the backup"
            name="resubscribe"
            hint="This also adds the subscriptions that they have ended"
            onChange={(resubscribe) => setOptions({ ...options, resubscribe })}
          />
        )}
        {backup?.warning === "not encrypted" && (
          <Checkbox
            label="Trust this backup although it is not encrypted"
            name="allow_unencrypted"
            onChange={(allow_unencrypted) => setOptions({ ...options, allow_unencrypted })}
          />
        )}
      </fieldset>
      {preview.error ? (
        <Notice tone="danger" role="alert">
          {errorText(preview.error)}
        </Notice>
      ) : (
        <Loaded query={preview}>{(report) => <ImportSummary report={report} />}</Loaded>
      )}
    </FormDialog>
  );
}
