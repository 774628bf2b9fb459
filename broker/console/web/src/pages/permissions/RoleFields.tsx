// The command line's predefined roles. A role sets one pattern or tag, and keeps the others.

import { api, loadIfPresent, resource } from "~/api/client";
import type { SelectOption } from "~/components/forms/Select";
import { TextField } from "~/components/forms/TextField";

export const ROLES: SelectOption[] = [
  ["publisher", "Publisher"],
  ["consumer", "Consumer"],
  ["monitoring", "Monitoring"],
  ["custom", "Custom patterns"],
];

export function RoleFields({ role }: { role: string }) {
  if (role === "monitoring")
    return (
      <p class="muted">
        The user gets the tag “monitoring”, and can view the cluster and the vhost, but no messages.
        A new tag ends the user's console sessions.
      </p>
    );
  return (
    <>
      <TextField
        label={role === "publisher" ? "Exchanges" : "Queues"}
        name="pattern"
        required
        hint={
          role === "publisher"
            ? "A regular expression, such as ^orders$. The default exchange is called amq.default, and reaches every queue."
            : "A regular expression, such as ^orders$."
        }
      />
      <p class="muted">
        The user can{" "}
        {role === "publisher" ? "publish to these exchanges" : "consume from these queues"}. Other
        permissions in this vhost stay as they are.
      </p>
    </>
  );
}

export async function grantRole(vhost: string, user: string, role: string, pattern: string) {
  const { tags } = await resource("/api/users/{user}", user).load();
  const old = await loadIfPresent(resource("/api/permissions/{vhost}/{user}", vhost, user));
  await api.put("/api/permissions/{vhost}/{user}", [vhost, user], {
    configure: old?.configure ?? "",
    write: role === "publisher" ? pattern : (old?.write ?? ""),
    read: role === "consumer" ? pattern : (old?.read ?? ""),
  });
  if (role === "monitoring" && !tags.includes(role))
    await api.put("/api/users/{user}/tags", [user], { tags: [...tags, role] });
}
