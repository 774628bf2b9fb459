import { session } from "~/state/session";
import { useStore } from "~/state/store";
import { LoginPage } from "./LoginPage";
import { Shell } from "./Shell";

export function App() {
  const current = useStore(session);
  if (!current)
    return (
      <main class="login" aria-busy="true">
        <p class="muted">Connecting to Warren…</p>
      </main>
    );
  return current.user ? <Shell /> : <LoginPage notice={current.notice} />;
}
