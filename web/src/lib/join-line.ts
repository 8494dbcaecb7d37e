// The command that makes a machine a host like the others.

/** Stands for a pool's folder, which hosts do not report. */
export const FOLDER = "FOLDER";

/** `pools`: their names, in any order and repeated. */
export function joinLine(token: string, pools: readonly string[]): string {
  const options = [...new Set(pools)].sort().flatMap((pool) => ["--pool", `${quoted(pool)}=${FOLDER}`]);
  return ["ctl", "join", quoted(token), ...options].join(" ");
}

/** One word for a POSIX shell, whatever `text` holds: the line is typed as root. */
function quoted(text: string): string {
  return /^[\w.:/-]+$/.test(text) ? text : `'${text.replaceAll("'", String.raw`'\''`)}'`;
}
