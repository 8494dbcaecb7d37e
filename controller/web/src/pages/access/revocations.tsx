import { useState } from "preact/hooks";

import { prepare } from "../../api/dry-run";
import { list, touch, useLive, type Source } from "../../api/live";
import type { components } from "../../api/schema";
import { cluster, users } from "../../api/sources";
import { Button } from "../../parts/buttons/button";
import { FormDialog } from "../../parts/dialogs/dialog";
import { Check, Choice, TextArea, TextField } from "../../parts/forms/field";
import { Loaded } from "../../parts/feedback/loaded";
import { Notice } from "../../parts/feedback/notice";
import { Panel } from "../../parts/layout/panel";
import { Ago } from "../../parts/text/time";

type Revocation = components["schemas"]["RevocationView"];

const revocations: Source<Revocation[]> = list("/revocations", {}, ["cluster/"], 30_000);

const SCOPES = [
  ["user", "All certificates of a user"],
  ["monitor", "All certificates of a monitor"],
  ["controller", "Former certificates of a controller"],
  ["file", "One certificate of a user or monitor"],
  ["ca", "All certificates of replaced CAs"],
] as const;

function inWords({ subject, owner }: Revocation): string {
  if (owner) return `one certificate of ${owner}`;
  return subject === "ca" ? "replaced CAs" : subject;
}

export function RevocationsPanel() {
  const live = useLive(revocations);
  const [asking, setAsking] = useState(false);
  return (
    <Panel
      title="Revoked certificates"
      flush
      actions={
        <Button little onClick={() => setAsking(true)}>
          Revoke certificates
        </Button>
      }
    >
      <Loaded live={live}>
        {(all) =>
          all.length === 0 ? (
            <p class="nothing">No certificate is revoked.</p>
          ) : (
            <table>
              <thead>
                <tr>
                  <th>Certificates</th>
                  <th>Revoked</th>
                  <th class="wide">By</th>
                </tr>
              </thead>
              <tbody>
                {all.map((entry) => (
                  <tr key={entry.subject}>
                    <th class="wrap">{inWords(entry)}</th>
                    <td>
                      <Ago ms={entry.revoked_ms} />
                    </td>
                    <td class="wide wrap">{entry.revoked_by}</td>
                  </tr>
                ))}
              </tbody>
            </table>
          )
        }
      </Loaded>
      {asking && <RevokeDialog revoked={live.value ?? []} onClose={() => setAsking(false)} />}
    </Panel>
  );
}

function RevokeDialog({ revoked, onClose }: { revoked: readonly Revocation[]; onClose: () => void }) {
  const [scope, setScope] = useState<(typeof SCOPES)[number][0]>("user");
  const [name, setName] = useState("");
  const [certificate, setCertificate] = useState("");
  const isCertificate = certificate.includes("BEGIN CERTIFICATE") && !certificate.includes("PRIVATE KEY");
  const [confirmed, setConfirmed] = useState<string | null>(null);
  const isNamed = scope !== "file" && scope !== "ca";
  const subject = isNamed ? `${scope}/${name.trim()}` : scope;
  const known = [
    ...(useLive(users).value ?? []).map((user) => `user/${user.name}`),
    ...(useLive(cluster).value?.members ?? []).map((member) => `controller/${member.name}`),
    ...revoked.map((entry) => entry.subject),
  ];
  // Confirm unknown names: a typo would leave the leaked certificate valid.
  const isUnknown = isNamed && name.trim() !== "" && !known.includes(subject);
  const unconfirmed = isUnknown && confirmed !== subject ? "Check the name, and confirm it" : null;
  const request = prepare("POST", "/revocations", { body: scope === "file" ? { certificate } : { subject } });
  const submit = async () => {
    await request.send();
    touch("cluster/");
  };
  return (
    <FormDialog
      title="Revoke certificates"
      submit="Revoke"
      danger
      why={scope === "file" && !isCertificate ? "Paste a certificate, without its key" : unconfirmed}
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <Choice label="Scope" value={scope} onValue={setScope} options={SCOPES} />
      {scope === "file" && <TextArea label="Certificate, PEM" value={certificate} onValue={setCertificate} />}
      {isNamed && (
        <TextField
          label="Name"
          hint="Certificates that are issued later are valid."
          value={name}
          onValue={setName}
          required
        />
      )}
      {isUnknown && (
        <Check checked={confirmed === subject} onValue={(checked) => setConfirmed(checked ? subject : null)}>
          The cluster does not list {subject}. I have checked the spelling
        </Check>
      )}
      <Notice tone="warn">This cannot be undone. Passwords and tokens stay valid.</Notice>
    </FormDialog>
  );
}
