import type { Vm } from "../../api/types";
import { Because, Notice } from "./notice";

/** The cluster's notes on what a VM or a host waits for. */
export function StatusNotes({ status }: { status: Vm["status"] }) {
  return (
    <>
      {status.notes.map((note) => (
        <Notice key={note.message} tone={note.tone === "warn" || note.tone === "bad" ? note.tone : "info"}>
          <Because reason={note} />
        </Notice>
      ))}
    </>
  );
}
