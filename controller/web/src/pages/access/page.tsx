// The access page: users and their credentials.

import { forbidden } from "../../api/session";
import { Notice } from "../../parts/feedback/notice";
import { Page } from "../../parts/layout/page";
import { OwnPasswordButton } from "./own-password";
import { PublicationsPanel } from "./publications";
import { QuotasPanel } from "./quotas";
import { RevocationsPanel } from "./revocations";
import { TokensPanel } from "./tokens";
import { UsersPanel } from "./users";

export function AccessPage() {
  const denied = forbidden("admin");
  return (
    <Page title="Access" actions={<OwnPasswordButton />}>
      {denied ? (
        <Notice tone="info">Only admins see the other users. Your own tokens are below.</Notice>
      ) : (
        <UsersPanel />
      )}
      <TokensPanel />
      <QuotasPanel />
      <PublicationsPanel />
      {!denied && <RevocationsPanel />}
    </Page>
  );
}
