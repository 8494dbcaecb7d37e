import { useState } from "preact/hooks";

import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { session } from "../../api/session";
import { tokens } from "../../api/sources";
import type { CreatedToken, RoleBinding, Token } from "../../api/types";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { Copy } from "../../parts/buttons/copy";
import { Dialog, FormDialog } from "../../parts/dialogs/dialog";
import { TextField } from "../../parts/forms/field";
import { LiveTable } from "../../parts/tables/live-table";
import { Notice } from "../../parts/feedback/notice";
import { Panel } from "../../parts/layout/panel";
import { Ago } from "../../parts/text/time";
import { RolesField, rolesInWords } from "./roles-field";

const DAY_MS = 86_400_000;

type Question = { what: "create" } | { what: "revoke"; token: Token };

const revocation = ({ id }: Token) => prepare("DELETE", "/tokens/{id}", { path: { id } });

export function TokensPanel() {
  const live = useLive(tokens);
  const [question, setQuestion] = useState<Question | null>(null);
  const [created, setCreated] = useState<CreatedToken | null>(null);
  const close = () => setQuestion(null);
  const current = session.value;
  const own = current.state === "in" ? current.session.token?.id : null;
  return (
    <Panel
      title="Tokens and sessions"
      flush
      actions={
        <Button little icon="plus" onClick={() => setQuestion({ what: "create" })}>
          New token
        </Button>
      }
    >
      <LiveTable
        live={live}
        empty="No tokens. Programs authenticate with a token instead of a password."
        columns={["Purpose", "User", "Roles", "Created", "Expires"]}
        wide={["Roles", "Created"]}
        row={(token) => (
          <Line
            key={token.id}
            token={token}
            isOwn={token.id === own}
            onRevoke={() => setQuestion({ what: "revoke", token })}
          />
        )}
      />
      {question?.what === "create" && <CreateDialog onCreated={setCreated} onClose={close} />}
      {created && <SecretDialog created={created} onClose={() => setCreated(null)} />}
      {question?.what === "revoke" && (
        <Confirm
          title={
            question.token.session ? "End this session?" : `Revoke the token “${nameOf(question.token)}”?`
          }
          submit={question.token.session ? "End the session" : "Revoke the token"}
          loses={
            question.token.session
              ? `${question.token.user} has to log in again in that browser.`
              : "Programs that use this token lose access to the cluster."
          }
          request={revocation(question.token)}
          onSubmit={async () => {
            await revocation(question.token).send();
            touch("token/");
          }}
          onClose={close}
        />
      )}
    </Panel>
  );
}

function nameOf({ description, id }: Token): string {
  return description ?? id;
}

function Line({ token, isOwn, onRevoke }: { token: Token; isOwn: boolean; onRevoke: () => void }) {
  const { user, roles, created_ms, expires_ms } = token;
  return (
    <tr>
      <th class="wrap">
        {token.session ? "browser session" : nameOf(token)}
        {isOwn && <span class="muted"> (current)</span>}
      </th>
      <td class="wrap">{user}</td>
      <td class="wide wrap">
        {roles.length > 0 ? rolesInWords(roles) : <span class="muted">same as {user}</span>}
      </td>
      <td class="wide">
        <Ago ms={created_ms} />
      </td>
      <td>
        <Ago ms={expires_ms} />
      </td>
      <td class="number">
        <Button
          little
          look="quiet"
          label={token.session ? `End the session of ${user}` : `Revoke ${nameOf(token)}`}
          why={isOwn ? "Log out instead" : null}
          onClick={onRevoke}
        >
          {token.session ? "End" : "Revoke"}
        </Button>
      </td>
    </tr>
  );
}

interface CreateDialogProps {
  onCreated: (created: CreatedToken) => void;
  onClose: () => void;
}

function CreateDialog({ onCreated, onClose }: CreateDialogProps) {
  const [description, setDescription] = useState("");
  const [days, setDays] = useState("90");
  const [roles, setRoles] = useState<RoleBinding[]>([]);
  const body = { description: description || null, roles, valid_ms: Number(days) * DAY_MS };
  const request = prepare("POST", "/tokens", { body });
  const submit = async () => {
    onCreated(await request.send());
    touch("token/");
  };
  return (
    <FormDialog title="New token" submit="Create" request={request} onSubmit={submit} onClose={onClose}>
      <TextField
        label="Purpose"
        placeholder="backup script"
        value={description}
        onValue={setDescription}
        required
      />
      <TextField
        label="Lifetime, days"
        type="number"
        min={1}
        max={730}
        value={days}
        onValue={setDays}
        required
      />
      <RolesField
        roles={roles}
        setRoles={setRoles}
        none="The token has all your permissions. Add roles to restrict it."
      />
    </FormDialog>
  );
}

function SecretDialog({ created, onClose }: { created: CreatedToken; onClose: () => void }) {
  return (
    <Dialog title="Copy the token now" onClose={onClose}>
      <Notice tone="warn">
        The token is shown only once. Anyone who has it can use the cluster in your name.
      </Notice>
      <Copy text={created.text} />
      <p class="muted">
        Programs send the token in the header <code>Authorization: Bearer …</code>
      </p>
      <footer>
        <Button look="main" onClick={onClose}>
          I have copied it
        </Button>
      </footer>
    </Dialog>
  );
}
