import { pageOf } from "../../lib/words";
import { unbroken } from "./unbroken";

/** The subject of an event or audit record, with a link to its page if it has one. */
export function Subject({ subject }: { subject: string }) {
  const page = pageOf(subject);
  return page ? <a href={page}>{unbroken(subject)}</a> : <>{unbroken(subject)}</>;
}
