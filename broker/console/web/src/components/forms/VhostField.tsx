import { useStore } from "~/state/store";
import { useDefaultVhost, vhostNames } from "~/state/vhosts";
import { SelectField } from "./SelectField";

export function VhostField({ initial }: { initial?: string }) {
  const proposed = useDefaultVhost();
  return (
    <SelectField
      label="Vhost"
      name="vhost"
      required
      options={useStore(vhostNames)}
      initial={initial ?? proposed}
    />
  );
}
