// Groups the cluster's problems for the overview. Problems of one kind with the same cause share an entry.

import type { Problem, ProblemList } from "../api/types";
import { counted } from "./format";
import { at } from "./path";

export interface Matter {
  tone: "bad" | "warn" | "off";
  title: string;
  detail: string | null;
  /** Null if the problem is planned. */
  remedy: string | null;
  /** Why no notification is sent. */
  mark: "planned" | "silenced" | null;
  /** Start of the oldest problem, in Unix milliseconds. */
  sinceMs: number;
  /** Link to the page where the problem can be fixed. */
  href: string;
  /** The problem that a silence would cover. Null for a group, and if it is planned or silenced. */
  silenceable: Pick<Problem, "kind" | "subject"> | null;
}

/** Maximum number of entries per kind, and of names per entry. */
const NAMED_MAX = 5;

/** The page for the subjects with each prefix. */
const PAGES: Partial<Record<string, string>> = {
  host: "/hosts",
  rack: "/hosts",
  room: "/hosts",
  zone: "/hosts",
  vm: "/vms",
  pool: "/storage/pools",
  ceph: "/storage/ceph",
  osd: "/storage/ceph",
  monitor: "/storage/ceph",
  store: "/backups/stores",
  notify: "/notifications",
};

type Group = [Problem, ...Problem[]];

/** The entries, in the order of the list. */
export function mattersOf({ problems, kinds }: ProblemList): Matter[] {
  const sections = grouped(problems, (problem) => [problem.kind, problem.severity, markOf(problem)]);
  return sections.flatMap((section) => {
    const plural = kinds.find(({ kind }) => kind === section[0].kind)?.plural ?? "problems";
    const groups = grouped(section, causeOf);
    // Many different causes share the last entry.
    const [first, ...others] = groups.splice(NAMED_MAX - 1).flat();
    if (first) groups.push([first, ...others]);
    return groups.map((group) => matterOf(group, plural));
  });
}

function matterOf(group: Group, plural: string): Matter {
  const [first] = group;
  const shared = (key: "detail" | "remedy") =>
    group.every((problem) => problem[key] === first[key]) ? first[key] : null;
  const common = {
    tone: toneOf(first),
    remedy: first.planned ? null : shared("remedy"),
    mark: markOf(first),
    silenceable: group.length === 1 && markOf(first) === null ? first : null,
    sinceMs: Math.min(...group.map(({ since_ms }) => since_ms)),
  };
  if (group.length === 1) return { ...common, title: first.title, detail: first.detail, href: pageOf(first) };
  const names = group.slice(0, NAMED_MAX).map(({ subject }) => partsOf(subject)[1]);
  const more = group.length > NAMED_MAX ? ` and ${group.length - NAMED_MAX} more` : "";
  const cause = shared("detail");
  return {
    ...common,
    title: counted(group.length, plural, plural),
    detail: names.join(", ") + more + (cause === null ? "" : `: ${cause}`),
    href: listPageOf(first),
  };
}

/** Lost hosts share an entry although their details differ. */
function causeOf({ kind, caused_by, detail }: Problem): string | null {
  return caused_by ?? (kind === "host_down" ? null : detail);
}

function toneOf({ planned, severity }: Problem): Matter["tone"] {
  if (planned) return "off";
  return severity === "critical" ? "bad" : "warn";
}

function markOf({ planned, silenced_until_ms }: Problem): Matter["mark"] {
  if (planned) return "planned";
  return silenced_until_ms === null ? null : "silenced";
}

function partsOf(subject: string): [prefix: string, name: string] {
  const [prefix = "", ...rest] = subject.split("/");
  return [prefix, rest.join("/")];
}

function isOfVmBackups({ kind, subject }: Problem): boolean {
  return kind.startsWith("backup_") && !subject.startsWith("store/");
}

function pageOf(problem: Problem): string {
  const [prefix, name] = partsOf(problem.subject);
  if (isOfVmBackups(problem)) return at`/backups/vms/${name}`;
  if (prefix === "host") return at`/hosts/${name}`;
  return prefix === "vm" ? at`/vms/${name}` : listPageOf(problem);
}

function listPageOf(problem: Problem): string {
  if (problem.kind === "no_hosts") return "/add/host";
  if (problem.kind === "maintenance_paused") return "/maintenance";
  return isOfVmBackups(problem) ? "/backups" : (PAGES[partsOf(problem.subject)[0]] ?? "/cluster");
}

/** Problems with the same key, in the order of their first appearance. */
function grouped(problems: readonly Problem[], keyOf: (problem: Problem) => unknown): Group[] {
  const groups = new Map<string, Group>();
  for (const problem of problems) {
    const key = JSON.stringify(keyOf(problem));
    const group = groups.get(key);
    if (group) group.push(problem);
    else groups.set(key, [problem]);
  }
  return [...groups.values()];
}
