// URL patterns of pages: `/vms/:vm/move` matches `/vms/web/move` with `{vm: "web"}`.

export type Params = Record<string, string>;

/** The parameters of `path` if it matches `pattern`, else null. */
export function match(pattern: string, path: string): Params | null {
  const wanted = pattern.split("/").filter(Boolean);
  const given = path.split("/").filter(Boolean);
  if (wanted.length !== given.length) return null;
  const params: Params = {};
  for (const [index, part] of wanted.entries()) {
    const value = decode(given[index] ?? "");
    if (value === null) return null;
    if (part.startsWith(":")) params[part.slice(1)] = value;
    else if (part !== value) return null;
  }
  return params;
}

/** Template tag that URL-encodes each value: ``at`/vms/${name}/move` ``. */
export function at(parts: TemplateStringsArray, ...names: string[]): string {
  return parts.reduce((path, part, index) => path + encodeURIComponent(names[index - 1] ?? "") + part);
}

/** Fills the placeholders of a REST route such as `/vms/{vm}`. */
export function filled(route: string, names: Params): string {
  return route.replace(/\{(\w+)\}/g, (_, key: string) => encodeURIComponent(names[key] ?? ""));
}

/** Appends a query string to `path`, omitting empty parameters. */
export function withQuery(
  path: string,
  query: Record<string, string | number | boolean | null | undefined>,
): string {
  const params = new URLSearchParams();
  for (const [name, value] of Object.entries(query)) {
    if (value !== null && value !== undefined && value !== "") params.set(name, String(value));
  }
  const text = params.toString();
  return text ? `${path}?${text}` : path;
}

function decode(text: string): string | null {
  try {
    return decodeURIComponent(text);
  } catch {
    return null;
  }
}
