import { useState } from "preact/hooks";
import { api, ensureAbsent, resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { Checkbox } from "~/components/forms/Checkbox";
import { FormDialog } from "~/components/forms/FormDialog";
import { commaSeparated, type FormValues } from "~/components/forms/FormValues";
import { SelectField } from "~/components/forms/SelectField";
import { TextField } from "~/components/forms/TextField";
import { Notice } from "~/components/Notice";
import { quoted } from "~/lib/format";
import { href, navigate } from "~/state/router";

const TAGS = {
  management: "uses the console in permitted vhosts",
  policymaker: "also changes policies",
  monitoring: "also sees all clients and nodes",
  administrator: "manages users, vhosts and the cluster",
  impersonator: "publishes with any user ID",
};

const PASSWORD_MODES = [
  ["keep", "Keep the current password"],
  ["set", "Set a password"],
  ["none", "No password (certificate only)"],
] as const;

export function UserDialog({ user }: { user?: Schema["User"] }) {
  const [mode, setMode] = useState(user ? "keep" : "set");

  function credentials(form: FormValues) {
    if (mode === "none") return { password_hash: "" };
    if (form.text("password") !== form.text("repeated"))
      throw new Error("The two passwords differ.");
    return { password: form.text("password") };
  }

  async function submit(form: FormValues) {
    const name = user?.name ?? form.text("name");
    if (!user) await ensureAbsent(resource("/api/users/{user}", name), `User ${quoted(name)}`);
    const tags = [...form.all("tag"), ...commaSeparated(form.text("other_tags"))];
    if (mode === "keep") await api.put("/api/users/{user}/tags", [name], { tags });
    else await api.put("/api/users/{user}", [name], { tags, ...credentials(form) });
    if (!user) navigate(href(["users", name]));
    return `Saved user ${quoted(name)}.`;
  }

  return (
    <FormDialog
      title={user ? `Edit user ${quoted(user.name)}` : "Add a user"}
      action="Save"
      onSubmit={submit}
    >
      {user ? (
        <Notice>A change ends this user's console sessions.</Notice>
      ) : (
        <TextField label="Name" name="name" required />
      )}
      <SelectField
        label="Authentication"
        name="mode"
        options={PASSWORD_MODES.slice(user ? 0 : 1)}
        onChange={setMode}
      />
      {mode === "set" && (
        <div class="fields">
          <TextField
            label="Password"
            name="password"
            type="password"
            autoComplete="new-password"
            required
          />
          <TextField
            label="Repeat the password"
            name="repeated"
            type="password"
            autoComplete="new-password"
            required
          />
        </div>
      )}
      <fieldset>
        <legend>Tags</legend>
        {Object.entries(TAGS).map(([tag, hint]) => (
          <Checkbox
            key={tag}
            name="tag"
            value={tag}
            label={tag}
            hint={hint}
            initial={user?.tags.includes(tag)}
          />
        ))}
      </fieldset>
      <TextField
        label="Other tags"
        name="other_tags"
        hint="Separate tags with commas."
        initial={user?.tags.filter((tag) => !Object.hasOwn(TAGS, tag)).join(", ")}
      />
    </FormDialog>
  );
}
