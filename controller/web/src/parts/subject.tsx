import { pageOf } from "../lib/words";

/** What an event or a change is about, with a link to its page if it has one. */
export function Subject({ subject }: { subject: string }) {
  const page = pageOf(subject);
  return page ? <a href={page}>{subject}</a> : <>{subject}</>;
}
