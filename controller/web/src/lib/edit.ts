// Compares changes of one object: what a user has edited, and where two users' edits collide.

/** The fields of `after` that differ from `before`. */
export function edited<Body extends object>(before: Body, after: Body): Partial<Body> {
  const fields = Object.entries(after).filter(([key, value]) => !isSame(value, before[key as keyof Body]));
  return Object.fromEntries(fields) as Partial<Body>;
}

/** Describes each field that both changes set to different values, such as `labels team to "db"`. */
export function conflicts(mine: object, theirs: object): string[] {
  const others = new Map<string, unknown>(Object.entries(theirs));
  return Object.entries(mine).flatMap(([key, value]: [string, unknown]) => {
    const other = others.get(key);
    if (other === undefined || isSame(value, other)) return [];
    const field = key.replaceAll("_", " ");
    if (isMap(value) && isMap(other)) return conflicts(value, other).map((inner) => `${field} ${inner}`);
    return `${field} to ${other === null ? "nothing" : JSON.stringify(other)}`;
  });
}

function isSame(one: unknown, other: unknown): boolean {
  return JSON.stringify(one) === JSON.stringify(other);
}

function isMap(value: unknown): value is object {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}
