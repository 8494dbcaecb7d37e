// The activity page: cluster events and the audit log.

import "../../parts/layout/tabs.css";
import "./activity.css";

import { withQuery } from "../../lib/path";
import { query } from "../../lib/router";
import { Page } from "../../parts/layout/page";
import { AuditLog } from "./audit";
import { EventLog } from "./events";

export function ActivityPage() {
  const isAudit = query.value.get("show") === "audit";
  const tab = (show: string | null, name: string, isHere: boolean) => (
    <a href={withQuery("/activity", { show })} aria-current={isHere ? "page" : undefined}>
      {name}
    </a>
  );
  return (
    <Page
      title="Activity"
      filling={isAudit}
      state={
        <nav class="tabs" aria-label="Kinds of activity">
          {tab(null, "Events", !isAudit)}
          {tab("audit", "Audit log", isAudit)}
        </nav>
      }
    >
      {isAudit ? <AuditLog /> : <EventLog />}
    </Page>
  );
}
