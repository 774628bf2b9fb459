import { AxeBuilder } from "@axe-core/playwright";
import { expect, type Locator, type Page } from "@playwright/test";

/** Values by field label: text to type, an option to choose, or the state of a checkbox. */
type Fields = Record<string, string | boolean | { option: string }>;

/** Operates the console by roles and labels, as a user would. */
export class Ui {
  readonly main: Locator;
  readonly dialog: Locator;

  constructor(
    readonly page: Page,
    private readonly url: string,
    /** axe-core needs seconds per view, so most of its checks are left to the long run. */
    readonly isLongRun: boolean,
  ) {
    this.main = page.getByRole("main");
    this.dialog = page.getByRole("dialog");
  }

  async open(view: string): Promise<void> {
    await this.page.goto(`${this.url}#/${view}`);
  }

  /** Opens a view with a new session. The password of a test user is its name. */
  async openAs(username: string, view: string): Promise<void> {
    const response = await this.page.request.post(`${this.url}api/session`, {
      data: { username, password: username },
      headers: { "X-Warren-Console": "1" },
    });
    await expect(response).toBeOK();
    await this.open(view);
  }

  async logIn(username: string, password = username): Promise<void> {
    await this.fill({ Username: username, Password: password }, this.main);
    await this.click("Log in");
  }

  button(name: string, within: Locator | Page = this.page): Locator {
    return within.getByRole("button", { name, exact: true });
  }

  click(name: string, within?: Locator): Promise<void> {
    return this.button(name, within).click();
  }

  follow(name: string, within = this.main): Promise<void> {
    return within.getByRole("link", { name, exact: true }).click();
  }

  card(name: string): Locator {
    return this.page.getByRole("region", { name, exact: true });
  }

  row(text: string | RegExp, within = this.main): Locator {
    return within.locator("tbody tr").filter({ hasText: text });
  }

  stat(label: string): Locator {
    return this.page.locator(`.stats dt:text-is("${label}") + dd`);
  }

  get title(): Locator {
    return this.page.getByRole("heading", { level: 1 });
  }

  async fill(fields: Fields, within = this.dialog): Promise<void> {
    for (const [label, value] of Object.entries(fields)) {
      const field = within.getByLabel(label, { exact: true });
      if (typeof value === "boolean")
        await within.getByRole("checkbox", { name: label }).setChecked(value);
      else if (typeof value === "string") await field.fill(value);
      else await field.selectOption(value.option);
    }
  }

  /** Fills and submits the open dialog, which stays open if the action fails or has a result. */
  async attempt(fields: Fields = {}): Promise<void> {
    await this.fill(fields);
    if (this.isLongRun) await this.expectAccessible();
    await this.dialog.locator("[type=submit]").click();
  }

  /** Fills and submits the open dialog, and expects it to close. */
  async submit(fields: Fields = {}): Promise<void> {
    await this.attempt(fields);
    await expect(this.dialog).toHaveText([]);
  }

  async expectLoaded(): Promise<void> {
    await expect(this.title).toBeVisible();
    await expect(this.page.locator(".skeleton")).toHaveCount(0);
    await expect(this.page.getByRole("alert")).toHaveText([]);
  }

  /** Runs axe-core's WCAG 2.2 AA and best practice rules. */
  async expectAccessible(): Promise<void> {
    const tags = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"];
    const { violations } = await new AxeBuilder({ page: this.page })
      .setLegacyMode()
      .options({ resultTypes: ["violations"] })
      .withTags(tags)
      .analyze();
    const found = violations.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html}`));
    expect.soft(found, this.page.url()).toEqual([]);
  }
}
