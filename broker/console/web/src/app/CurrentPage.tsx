import { LockIcon, SearchXIcon, TriangleAlertIcon } from "lucide-preact";
import { useErrorBoundary } from "preact/hooks";
import { errorText } from "~/api/transport";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Page } from "~/components/Page";
import { href, route } from "~/state/router";
import { useStore } from "~/state/store";
import { ALL_SECTIONS, mayOpen } from "./sections";

export function CurrentPage() {
  const [path, ...segments] = useStore(route).segments;
  const [error, retry] = useErrorBoundary(reportError);
  const section = ALL_SECTIONS.find((it) => it.path === path);
  if (!section) {
    return (
      <Page title="Page not found">
        <Card>
          <Empty icon={SearchXIcon} title="The console has no page at this address">
            <a href={href([])}>Go to the overview</a>
          </Empty>
        </Card>
      </Page>
    );
  }
  if (!mayOpen(section)) {
    return (
      <Page title={section.label}>
        <Card>
          <Empty icon={LockIcon} title="Permission required">
            This page needs the user tag “{section.needs}”. An administrator can add it.
          </Empty>
        </Card>
      </Page>
    );
  }
  if (error) {
    return (
      <Page title={section.label}>
        <Card>
          <Empty
            icon={TriangleAlertIcon}
            title="The page could not be displayed"
            action={<Button onClick={retry}>Try again</Button>}
          >
            {errorText(error)}
          </Empty>
        </Card>
      </Page>
    );
  }
  return section.page(segments);
}
