// The logged-in user. Roles only decide which controls are shown; the API enforces permissions.

import { api, resource } from "~/api/client";
import { ApiError, basicCredentials, errorText, unauthorizedCount } from "~/api/transport";
import type { Schema } from "~/api/types";
import { closeDialog, toast } from "./overlays";
import { completeSignOn, providerLogoutUrl } from "./signOn";
import { Store } from "./store";

export type Role = "management" | "policymaker" | "monitoring" | "administrator";

/** Undefined until the first check has finished. Without a user, `notice` explains why. */
export const session = new Store<{ user?: Schema["CurrentSession"]; notice?: string } | undefined>(
  undefined,
);

export function hasRole(role: Role): boolean {
  const tags = session.value?.user?.tags ?? [];
  return role === "management" || tags.includes(role) || tags.includes("administrator");
}

function forgetUser(notice?: string): void {
  basicCredentials.set(undefined);
  closeDialog();
  session.set({ notice });
}

unauthorizedCount.subscribe(() => {
  if (session.value?.user) forgetUser("Your session has ended. Log in again to continue.");
});

const RENEW_MIN_MILLIS = 1000;
/** Browsers run a timer at once if its delay exceeds 24 days. */
const RENEW_MAX_MILLIS = 24 * 3600 * 1000;
let renewal: number | undefined;

function scheduleRenewal(millis: number): void {
  clearTimeout(renewal);
  // The random part keeps several tabs from using one refresh token at the same time.
  if (millis >= RENEW_MIN_MILLIS)
    renewal = setTimeout(
      renew,
      Math.min(millis, RENEW_MAX_MILLIS) * (1 - Math.random() / 4),
      millis,
    );
}

session.subscribe(() => scheduleRenewal(session.value?.user?.renew_in_ms ?? 0));

/** Renews the session's token, unless another tab has done so. */
async function renew(remainingMillis: number): Promise<void> {
  const before = session.value?.user;
  try {
    let user = await resource("/api/session").load();
    if (user.expires_at === before?.expires_at) user = await api.post("/api/sign-on-renewal", []);
    if (session.value?.user === before) session.set({ user });
  } catch (cause) {
    const isFinal = cause instanceof ApiError && cause.status >= 400 && cause.status < 500;
    if (!isFinal && session.value?.user === before) scheduleRenewal(remainingMillis / 2);
  }
}

export async function restoreSession(): Promise<void> {
  const refusal = new URLSearchParams(location.search).has("state")
    ? "Warren refused the identity provider's token. The node's log has the reason."
    : undefined;
  try {
    session.set({ user: (await completeSignOn()) ?? (await resource("/api/session").load()) });
  } catch (cause) {
    forgetUser(cause instanceof ApiError && cause.status === 401 ? refusal : errorText(cause));
  }
}

export async function logIn(username: string, password: string): Promise<void> {
  try {
    session.set({ user: await api.post("/api/session", [], { username, password }) });
  } catch (cause) {
    if (!(cause instanceof ApiError)) throw cause;
    if (cause.status === 401) throw new Error("The username or password is incorrect.");
    if (cause.code !== "session_unavailable") throw cause;
    // Operators need the console most when the cluster is too unhealthy to store a session.
    basicCredentials.set(
      btoa(String.fromCharCode(...new TextEncoder().encode(`${username}:${password}`))),
    );
    await restoreSession();
  }
}

export async function logOut(): Promise<void> {
  try {
    const next = session.value?.user?.realm && (await providerLogoutUrl());
    if (!basicCredentials.value) await api.delete("/api/session", []);
    forgetUser();
    if (next) location.assign(next);
  } catch (cause) {
    toast(`Could not end the session. ${errorText(cause)}`, "danger");
  }
}
