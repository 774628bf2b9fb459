import { DownloadIcon } from "lucide-preact";
import { api, resource } from "~/api/client";
import { fetchBody } from "~/api/transport";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Field } from "~/components/forms/Field";
import type { FormValues } from "~/components/forms/FormValues";
import type { SelectOption } from "~/components/forms/Select";
import { SelectField } from "~/components/forms/SelectField";
import { useSubmit } from "~/components/forms/useSubmit";
import { Page } from "~/components/Page";
import { download } from "~/lib/download";
import { formatTime } from "~/lib/format";
import { openDialog } from "~/state/overlays";
import { useStore } from "~/state/store";
import { vhostNames } from "~/state/vhosts";
import { DiffDialog } from "./DiffDialog";

async function exportDefinitions(form: FormValues) {
  const vhost = form.text("vhost");
  const source = vhost ? resource("/api/definitions/{vhost}", vhost) : resource("/api/definitions");
  download(
    `warren-definitions-${formatTime(Date.now()).slice(0, 10)}.json`,
    await fetchBody("get", source.url),
  );
}

function previewImport(form: FormValues) {
  const [file, vhost] = [form.file("file"), form.text("vhost")];
  openDialog(
    <DiffDialog
      action="Import"
      subject={file.name}
      run={(options) => api.post("/api/imports", [], file, { options: { ...options, vhost } })}
    />,
  );
}

export function DefinitionsPage() {
  const scopes: SelectOption[] = [
    ["", "The whole cluster"],
    ...useStore(vhostNames).map((name) => [name, `Vhost ${name}`] as const),
  ];
  const exporting = useSubmit(exportDefinitions);
  const importing = useSubmit(previewImport);
  return (
    <Page
      title="Definitions"
      description="Users, vhosts, policies, queues, exchanges and bindings in RabbitMQ's JSON format. Definitions contain no messages."
    >
      <div class="columns">
        <Card
          title="Export"
          description="An export of the whole cluster contains password hashes. Store it securely."
        >
          <form class="stack padded" onSubmit={exporting.onSubmit}>
            <SelectField label="Export from" name="vhost" options={scopes} />
            {exporting.failure}
            <div>
              <Button submit icon={DownloadIcon}>
                {exporting.busy ? "Exporting…" : "Download"}
              </Button>
            </div>
          </form>
        </Card>
        <Card title="Import" description="You see every change before it is applied.">
          <form class="stack padded" onSubmit={importing.onSubmit}>
            <SelectField label="Import into" name="vhost" options={scopes} />
            <Field label="Definitions file" name="file">
              {(attributes) => <input {...attributes} type="file" required />}
            </Field>
            {importing.failure}
            <div>
              <Button submit primary>
                Preview changes
              </Button>
            </div>
          </form>
        </Card>
      </div>
    </Page>
  );
}
