import type { ComponentChildren } from "preact";

interface Props {
  title?: string;
  description?: string;
  actions?: ComponentChildren;
  children: ComponentChildren;
}

export function Card({ title, description, actions, children }: Props) {
  return (
    <section class="card" aria-label={title}>
      {title && (
        <div class="card-header row spread">
          <div>
            <h2>{title}</h2>
            {description && <p class="muted small">{description}</p>}
          </div>
          <div class="row">{actions}</div>
        </div>
      )}
      {children}
    </section>
  );
}
