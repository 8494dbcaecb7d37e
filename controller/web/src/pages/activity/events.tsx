import { useCallback, useEffect, useState } from "preact/hooks";

import { read } from "../../api/client";
import { listen } from "../../api/events";
import type { Event } from "../../api/types";
import { count, counted } from "../../lib/format";
import { kindOf, merge, olderThan } from "../../lib/event-log";
import { query, setQuery } from "../../lib/router";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { Problem } from "../../parts/feedback/notice";
import { Subject } from "../../parts/text/subject";
import { Ago } from "../../parts/text/time";
import { unbroken } from "../../parts/text/unbroken";

const AT_ONCE = 200;
const KINDS = ["vm", "host", "migration", "volume", "network", "snapshot", "controller", "user", "cluster"];

export function EventLog() {
  const [events, setEvents] = useState<Event[] | null>(null);
  const [isBeginning, setBeginning] = useState(false);
  const reading = useAction({ quiet: true });
  const [about, kind] = [query.value.get("about") ?? "", query.value.get("kind") ?? ""];

  const { run } = reading;
  const add = useCallback((more: Event[]) => setEvents((known) => merge(known ?? [], more)), []);
  useEffect(() => {
    const readNewest = () =>
      run(async () => add((await read("/events", { query: { limit: AT_ONCE } })).value.items));
    void readNewest();
    return listen({ events: add, gap: () => void readNewest() });
  }, [run, add]);

  const readOlder = () =>
    run(async () => {
      const older = olderThan(events ?? [], AT_ONCE);
      const { items } = older ? (await read("/events", { query: older })).value : { items: [] };
      // A gap in the sequence numbers also ends the list, because the cluster discards its oldest events.
      const isLast =
        !older || older.after === 0 || items.length === 0 || (items[0]?.seq ?? 0) > older.after + 1;
      setBeginning(isLast);
      add(items);
    });

  const wanted = about.trim().toLowerCase();
  const shown = (events ?? []).filter(
    ({ subject, message }) =>
      (kind === "" || kindOf(subject) === kind) &&
      [subject, message].some((text) => text.toLowerCase().includes(wanted)),
  );
  return (
    <>
      <search class="row">
        <input
          type="search"
          aria-label="Search events"
          placeholder="Name or text"
          value={about}
          onInput={(event) => setQuery({ about: event.currentTarget.value })}
        />
        <select
          aria-label="Object type"
          value={kind}
          onChange={(event) => setQuery({ kind: event.currentTarget.value })}
        >
          <option value="">All objects</option>
          {KINDS.map((each) => (
            <option key={each} value={each}>
              {each}
            </option>
          ))}
        </select>
        {events && (
          <span class="muted">{`${count(shown.length)} of the last ${counted(events.length, "event")}`}</span>
        )}
      </search>
      {reading.error && <Problem error={reading.error} />}
      {!events && !reading.error && <p class="muted">Loading…</p>}
      {shown.length > 0 && (
        <ol class="panel events">
          {shown.map(({ seq, time_ms, subject, message, kind: what }) => (
            <li key={seq}>
              <Ago ms={time_ms} />
              <span class="wrap">{unbroken(message)}</span>
              <span class="small muted wrap">
                <Subject subject={subject} /> · {what}
              </span>
            </li>
          ))}
        </ol>
      )}
      {events && (
        <div class="row">
          <Button
            why={isBeginning ? "No older events are stored" : null}
            busy={reading.busy}
            onClick={readOlder}
          >
            Older events
          </Button>
        </div>
      )}
    </>
  );
}
