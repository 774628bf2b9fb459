// The logged-in user. Roles only decide which controls are shown; the API enforces permissions.

import { api, resource } from "~/api/client";
import { ApiError, basicCredentials, errorText, unauthorizedCount } from "~/api/transport";
import type { Schema } from "~/api/types";
import { closeDialog, toast } from "./overlays";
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

export async function restoreSession(): Promise<void> {
  try {
    session.set({ user: await resource("/api/session").load() });
  } catch (cause) {
    forgetUser(cause instanceof ApiError && cause.status === 401 ? undefined : errorText(cause));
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
    if (!basicCredentials.value) await api.delete("/api/session", []);
    forgetUser();
  } catch (cause) {
    toast(`Could not end the session. ${errorText(cause)}`, "danger");
  }
}
