import { render } from "preact";
import { App } from "~/app/App";
import { theme } from "~/state/preferences";
import { restoreSession } from "~/state/session";
import "./styles/index.css";

function applyTheme(): void {
  document.documentElement.dataset.theme = theme.value;
}

applyTheme();
theme.subscribe(applyTheme);
void restoreSession();
render(<App />, document.getElementById("app") ?? document.body);
