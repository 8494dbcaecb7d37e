import { useState } from "preact/hooks";

import { usePagedList } from "../../api/paged";
import { forbidden } from "../../api/session";
import type { AuditRecord } from "../../api/types";
import { callerFilter, resultOf, subjectFilter, summaryOf } from "../../lib/audit";
import { query, setQuery } from "../../lib/router";
import { callerName, inWords } from "../../lib/words";
import { Button } from "../../parts/buttons/button";
import { LongTable } from "../../parts/tables/long-table";
import { Notice, Problem } from "../../parts/feedback/notice";
import { Status } from "../../parts/feedback/status";
import { Subject } from "../../parts/text/subject";
import { Ago } from "../../parts/text/time";
import { RecordDialog } from "./audit-record";

export function AuditLog() {
  const denied = forbidden("admin");
  const [caller, subject] = [query.value.get("caller") ?? "", query.value.get("subject") ?? ""];
  if (denied) return <Notice tone="info">{denied}</Notice>;
  return (
    <>
      <search class="row">
        <Filter name="caller" value={caller} label="Caller, e.g. ada" />
        <Filter name="subject" value={subject} label="Object, e.g. host/host1" />
      </search>
      <Records key={`${caller} ${subject}`} caller={callerFilter(caller)} subject={subjectFilter(subject)} />
    </>
  );
}

/** A filter that applies only when input is complete, because the cluster matches whole names. */
function Filter({ name, value, label }: { name: string; value: string; label: string }) {
  return (
    <input
      type="search"
      aria-label={label}
      placeholder={label}
      value={value}
      onChange={(event) => setQuery({ [name]: event.currentTarget.value.trim() })}
    />
  );
}

function Records({ caller, subject }: { caller: string; subject: string }) {
  // Every change emits an event, so refresh on all events.
  const list = usePagedList("/audit", { query: { caller, subject } }, "");
  const { pages } = list;
  const [opened, setOpened] = useState<AuditRecord | null>(null);
  const scope = [caller && ` by ${caller}`, subject && ` of ${subject}`].join("");
  return (
    <>
      <div class="row" role="status">
        {list.error.value && <Problem error={list.error.value} />}
        {list.version.value > 0 && pages.count === 0 && <span class="muted">No changes{scope}.</span>}
      </div>
      {opened && <RecordDialog record={opened} onClose={() => setOpened(null)} />}
      <LongTable
        label="Changes"
        count={pages.count}
        complete={pages.complete}
        onLook={list.look}
        head={
          <tr>
            <th class="when wide">Time</th>
            <th class="who">Caller</th>
            <th>Action</th>
            <th class="result">Result</th>
            <th class="wide">Details</th>
            <th class="who wide">Source</th>
          </tr>
        }
        rows={({ first, end }) =>
          pages.slice(first, end).map((record, index) => (
            <tr key={record.seq} aria-rowindex={first + index + 2}>
              <td class="wide">
                <Ago ms={record.time_ms} />
              </td>
              <td title={record.caller}>{callerName(record.caller)}</td>
              <td title={record.subject ?? ""}>
                {inWords(record.action)} {record.subject && <Subject subject={record.subject} />}
              </td>
              <td>
                <Button little look="quiet" onClick={() => setOpened(record)}>
                  <Status tone={resultOf(record).tone}>{resultOf(record).word}</Status>
                </Button>
              </td>
              <td class="wide" title={summaryOf(record)}>
                {summaryOf(record)}
              </td>
              <td class="wide muted" title={record.token ? `token ${record.token}` : "by certificate"}>
                {record.from}
              </td>
            </tr>
          ))
        }
      />
    </>
  );
}
