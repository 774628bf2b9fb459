import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Loaded } from "~/components/Loaded";
import { Notice } from "~/components/Notice";
import { ObjectLink } from "~/components/ObjectLink";
import { useVhost } from "~/state/vhosts";

const SHOWN = 20;

/** Finds connections by the name that the client chose. The API's list filters only by address. */
export function NamedConnections({ text }: { text: string }) {
  const vhost = useVhost();
  const query = useQuery(resource("/api/search").with({ q: text, limit: SHOWN }), { live: false });
  return (
    <Loaded query={query}>
      {({ items }) => {
        const found = items.filter(({ kind }) => kind === "connection");
        const named = found.filter(
          (it) =>
            (!vhost || it.vhost === vhost) && it.detail?.toLowerCase().includes(text.toLowerCase()),
        );
        if (named.length === 0) return null;
        return (
          <Notice tone="accent">
            <div class="row">
              Matching clients and users:
              {named.map(({ name, detail }) => (
                <ObjectLink key={name} kind="connection" name={name} label={detail} />
              ))}
              {found.length >= SHOWN && <span>More may match. Type more of the name.</span>}
            </div>
          </Notice>
        );
      }}
    </Loaded>
  );
}
