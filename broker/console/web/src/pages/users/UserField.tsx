import { resource } from "~/api/client";
import { itemsOf } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { TextField } from "~/components/forms/TextField";

export function UserField() {
  const { data } = useQuery(resource("/api/users").with({ columns: "name" }), { live: false });
  return (
    <TextField
      label="User"
      name="user"
      required
      suggestions={itemsOf(data).map(({ name }) => name)}
    />
  );
}
