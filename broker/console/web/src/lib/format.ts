// Formatting of figures and untrusted text. An unknown figure is a dash, never a zero.

import { revealRawBytes } from "./names";

type Figure = number | null | undefined;

export const UNKNOWN = "–";
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const decimal = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 2 });
const rounded = (value: number) => (Math.abs(value) < 100 ? decimal : whole).format(value);

export const formatCount = (value: Figure) => (value == null ? UNKNOWN : whole.format(value));
export const formatCompact = (value: number) => compact.format(value);
export const formatRate = (value: Figure) => (value == null ? UNKNOWN : `${rounded(value)}/s`);
export const formatByteRate = (value: Figure) =>
  value == null ? UNKNOWN : `${formatBytes(value)}/s`;
export const yesNo = (value: unknown) => (value ? "Yes" : "No");

export function formatBytes(value: Figure): string {
  if (value == null) return UNKNOWN;
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  return `${rounded(value / 1024 ** power)} ${units[power]}`;
}

export function formatDuration(millis: Figure): string {
  if (millis == null) return UNKNOWN;
  const seconds = Math.max(0, Math.round(millis / 1000));
  const minutes = Math.floor(seconds / 60);
  const hours = Math.floor(minutes / 60);
  if (hours >= 24) return `${Math.floor(hours / 24)} d ${hours % 24} h`;
  if (hours > 0) return `${hours} h ${minutes % 60} min`;
  return minutes > 0 ? `${minutes} min` : `${seconds} s`;
}

/** Local time as `2030-01-31 14:05:09`, which is the Swedish locale's format. */
export const formatTime = (time: Figure | string) =>
  time == null ? UNKNOWN : new Date(time).toLocaleString("sv");
export const formatClock = (millis: number) => new Date(millis).toLocaleTimeString("sv");

export function plural(count: Figure, noun: string): string {
  if (count == null) return `an unknown number of ${noun}s`;
  return `${formatCount(count)} ${noun}${count === 1 ? "" : "s"}`;
}

/** Shortens text and reveals control characters, which could hide or reorder parts of a name. */
export function printable(text: string, limit = 500): string {
  const shown = text.length > limit ? `${text.slice(0, limit)}…` : text;
  return revealRawBytes(shown).replace(
    /[\p{Cc}\p{Cf}]/gu,
    (character) => `\\u{${character.codePointAt(0)?.toString(16)}}`,
  );
}

export const quoted = (name: string) => `“${printable(name)}”`;
export const formatValue = (value: unknown) =>
  typeof value === "string" && value !== "" ? value : (JSON.stringify(value) ?? UNKNOWN);
