// The notifications page: who is told about problems, and which problems are silenced.

import { forbidden } from "../../api/session";
import { Notice } from "../../parts/feedback/notice";
import { Page } from "../../parts/layout/page";
import { SilencesPanel } from "./silences";
import { TargetsPanel } from "./targets";

export function NotificationsPage() {
  return (
    <Page title="Notifications">
      {forbidden("admin") ? <Notice tone="info">Only admins see the targets.</Notice> : <TargetsPanel />}
      <SilencesPanel />
    </Page>
  );
}
