import type { Schema } from "~/api/types";
import { Badges } from "~/components/Badge";

export function ExchangeFeatures({ exchange }: { exchange: Schema["Exchange"] }) {
  return (
    <Badges
      labels={[
        exchange.type,
        !exchange.durable && "transient",
        exchange.auto_delete && "auto-delete",
        exchange.internal && "internal",
      ]}
    />
  );
}
