import { useLayoutEffect } from "preact/hooks";
import { Button } from "~/components/Button";
import { TextField } from "~/components/forms/TextField";
import { useSubmit } from "~/components/forms/useSubmit";
import { Notice } from "~/components/Notice";
import { logIn } from "~/state/session";

export function LoginPage({ notice }: { notice?: string }) {
  const { busy, failure, onSubmit } = useSubmit((form) =>
    logIn(form.text("username"), form.text("password")),
  );
  useLayoutEffect(() => {
    document.title = "Log in · Warren";
    document.querySelector("input")?.focus();
  }, []);
  return (
    <main class="login">
      <form class="card stack" method="post" onSubmit={onSubmit}>
        <img src="icon.svg" alt="" width="40" height="40" />
        <div>
          <h1>Log in to Warren</h1>
          <p class="muted">{location.host}</p>
        </div>
        {notice && (
          <Notice tone="warning" role="status">
            {notice}
          </Notice>
        )}
        <TextField label="Username" name="username" autoComplete="username" required />
        <TextField
          label="Password"
          name="password"
          type="password"
          autoComplete="current-password"
          required
        />
        {failure}
        <Button submit primary>
          {busy ? "Logging in…" : "Log in"}
        </Button>
      </form>
    </main>
  );
}
