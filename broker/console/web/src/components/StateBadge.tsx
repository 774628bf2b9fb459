import { Badge, type Tone } from "./Badge";

const STATES: [Tone, string[]][] = [
  ["good", ["running", "up", "enabled", "success", "healthy", "leader"]],
  [
    "warning",
    [
      "flow",
      "blocking",
      "blocked",
      "draining",
      "drained",
      "joining",
      "leaving",
      "removing",
      "degraded",
      "reduced_redundancy",
      "electing",
    ],
  ],
  [
    "danger",
    ["down", "stopped", "minority", "failure", "failed", "unreachable", "unavailable", "alarm"],
  ],
];

export function StateBadge({ state }: { state: string | null | undefined }) {
  const label = state ?? "unknown";
  const tone = STATES.find(([, states]) => states.includes(label))?.[0] ?? "neutral";
  return (
    <Badge dot tone={tone}>
      {label.replaceAll("_", " ")}
    </Badge>
  );
}
