import { useState } from "preact/hooks";

import { read } from "../../api/client";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { session } from "../../api/session";
import { users } from "../../api/sources";
import type { RoleBinding, User } from "../../api/types";
import { edited } from "../../lib/edit";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { FormDialog } from "../../parts/dialogs/dialog";
import { useEdit } from "../../parts/forms/edit";
import { Check, TextField } from "../../parts/forms/field";
import { Loaded } from "../../parts/feedback/loaded";
import { Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { say } from "../../parts/feedback/toasts";
import { RolesField, rolesInWords } from "./roles-field";

type Question = { what: "create" } | { what: "change" | "delete"; user: User };

const deletion = ({ name }: User) => prepare("DELETE", "/users/{user}", { path: { user: name } });

export function UsersPanel() {
  const live = useLive(users);
  const [question, setQuestion] = useState<Question | null>(null);
  const close = () => setQuestion(null);
  const current = session.value;
  const own = current.state === "in" ? current.session.user : null;
  return (
    <Panel
      title="Users"
      flush
      actions={
        <Button little icon="plus" onClick={() => setQuestion({ what: "create" })}>
          New user
        </Button>
      }
    >
      <Loaded live={live}>
        {(all) => (
          <table>
            <thead>
              <tr>
                <th>Name</th>
                <th>Roles</th>
                <th class="wide">Logs in with</th>
                <th>
                  <span class="for-readers">Actions</span>
                </th>
              </tr>
            </thead>
            <tbody>
              {all.map((user) => (
                <tr key={user.name}>
                  <th class="wrap">
                    {user.name}
                    {user.name === own && <span class="muted"> (you)</span>}
                  </th>
                  <td class="wrap">
                    {user.disabled ? <Status tone="off">disabled</Status> : rolesInWords(user.roles)}
                  </td>
                  <td class="wide">{user.has_password ? "a password" : "tokens or single sign-on"}</td>
                  <td class="number">
                    <Button
                      little
                      look="quiet"
                      label={`Change ${user.name}`}
                      onClick={() => setQuestion({ what: "change", user })}
                    >
                      Change
                    </Button>
                    <Button
                      little
                      look="quiet"
                      label={`Delete ${user.name}`}
                      why={user.name === own ? "You cannot delete your own account" : null}
                      onClick={() => setQuestion({ what: "delete", user })}
                    >
                      Delete
                    </Button>
                  </td>
                </tr>
              ))}
            </tbody>
          </table>
        )}
      </Loaded>
      {question?.what === "create" && <CreateDialog onClose={close} />}
      {question?.what === "change" && <ChangeDialog user={question.user} onClose={close} />}
      {question?.what === "delete" && (
        <Confirm
          title={`Delete the user ${question.user.name}?`}
          submit={`Delete ${question.user.name}`}
          loses="The user's sessions end, and programs that use the user's tokens lose access to the cluster."
          request={deletion(question.user)}
          onSubmit={async () => {
            await deletion(question.user).send();
            touch("user/", "token/");
          }}
          onClose={close}
        />
      )}
    </Panel>
  );
}

const PASSWORD = {
  label: "Password",
  type: "password",
  autocomplete: "new-password",
  maxLength: 256,
} as const;

function CreateDialog({ onClose }: { onClose: () => void }) {
  const [name, setName] = useState("");
  const [password, setPassword] = useState("");
  const [roles, setRoles] = useState<RoleBinding[]>([{ role: "viewer", vms: null }]);
  const request = prepare("POST", "/users", { body: { name, roles, password: password || null } });
  const submit = async () => {
    await request.send();
    touch("user/");
    say(`User ${name} created`);
  };
  return (
    <FormDialog title="New user" submit="Create" request={request} onSubmit={submit} onClose={onClose}>
      <TextField
        label="Name"
        hint="Lower-case letters, digits and -"
        value={name}
        onValue={setName}
        required
      />
      <TextField
        {...PASSWORD}
        hint="At least 12 characters. Leave empty to allow only tokens"
        value={password}
        onValue={setPassword}
      />
      <RolesField roles={roles} setRoles={setRoles} none="A user without a role has no permissions." />
    </FormDialog>
  );
}

function ChangeDialog({ user, onClose }: { user: User; onClose: () => void }) {
  const path = { user: user.name };
  const { values, field, changes, isEdited, save } = useEdit(user, {
    reread: (_, signal) => read("/users/{user}", { path, signal }),
    valuesOf: ({ roles, disabled }) => ({ roles, disabled, password: "" }),
    changeOf: edited,
  });
  const request = prepare("PATCH", "/users/{user}", { path, body: changes });
  const submit = async () => {
    await save(request.send);
    touch("user/", "token/");
    say(`User ${user.name} updated`);
  };
  return (
    <FormDialog
      title={`User ${user.name}`}
      submit="Save"
      request={isEdited && request}
      onSubmit={submit}
      onClose={onClose}
    >
      <RolesField
        roles={values.roles}
        setRoles={field("roles").onValue}
        none="A user without a role has no permissions."
      />
      <TextField
        {...PASSWORD}
        label="New password"
        hint="Leave empty to keep the current one. A change ends all sessions"
        {...field("password")}
      />
      <Check checked={values.disabled} onValue={field("disabled").onValue}>
        Disabled: the user's password and tokens are rejected
      </Check>
    </FormDialog>
  );
}
