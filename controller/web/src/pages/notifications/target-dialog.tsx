// Adds or changes a notification target.

import { change, readAll } from "../../api/client";
import { consistently, entryOf } from "../../api/current";
import { touch } from "../../api/live";
import type { NotifyTarget } from "../../api/types";
import { FormDialog } from "../../parts/dialogs/dialog";
import { byField, useEdit } from "../../parts/forms/edit";
import { Check, Choice, NameField, TextArea, TextField } from "../../parts/forms/field";
import { Folded } from "../../parts/layout/folded";
import type { Form } from "../../parts/forms/form";

const MAILTO = /^mailto:/i;

interface Values {
  name: string;
  type: NotifyTarget["format"] | "heartbeat";
  recipients: string;
  url: string;
  server: string;
  security: NonNullable<NotifyTarget["smtp_security"]>;
  from: string;
  severity: NotifyTarget["severity"];
  intervalS: string;
  login: "keep" | "none" | "password" | "token";
  username: string;
  password: string;
  token: string;
  ca: string;
  skipTest: boolean;
}

function valuesOf(target: NotifyTarget | null): Values {
  const url = target?.url ?? "";
  return {
    name: target?.name ?? "",
    type: target?.heartbeat_ms ? "heartbeat" : (target?.format ?? "mail"),
    recipients: MAILTO.test(url) ? url.replace(MAILTO, "") : "",
    url: MAILTO.test(url) ? "" : url,
    server: target?.smtp_server ?? "",
    security: target?.smtp_security ?? "auto",
    from: target?.from ?? "",
    severity: target?.severity ?? "warning",
    intervalS: String((target?.heartbeat_ms ?? 300_000) / 1000),
    login: target?.has_credentials ? "keep" : "none",
    username: "",
    password: "",
    token: "",
    ca: target?.ca_pem ?? "",
    skipTest: false,
  };
}

/** Mail has no tokens, but the choice may be left from another type. */
function loginOf({ type, login }: Values): Values["login"] {
  return type === "mail" && login === "token" ? "password" : login;
}

function bodyOf(values: Values) {
  const { type, severity, username, password, token } = values;
  const login = loginOf(values);
  const credentials = { none: {}, password: { username, password }, token: { token: token.trim() } };
  const common = {
    severity,
    ca_pem: values.ca,
    ...(login !== "keep" && { credentials: credentials[login] }),
    ...(values.skipTest && { skip_test: true }),
  };
  if (type === "mail") {
    const recipients = values.recipients
      .trim()
      .replace(MAILTO, "")
      .split(/[\s,;]+/);
    return {
      ...common,
      url: `mailto:${recipients.filter(Boolean).join(",")}`,
      smtp_server: values.server.trim(),
      smtp_security: values.security,
      from: values.from.trim(),
    };
  }
  return {
    ...common,
    url: values.url.trim(),
    format: type === "heartbeat" ? ("json" as const) : type,
    heartbeat_ms: type === "heartbeat" ? Math.round(Number(values.intervalS) * 1000) : 0,
  };
}

/** `target` is null for a new target. */
export function TargetDialog({ target, onClose }: { target: NotifyTarget | null; onClose: () => void }) {
  const form = useEdit(target, {
    reread: async (_, signal) =>
      entryOf(await readAll("/notify-targets", consistently(signal)), ({ name }) => name === target?.name),
    valuesOf,
    changeOf: byField(bodyOf),
  });
  const { values, field } = form;
  const submit = async () => {
    const path = { target: values.name };
    if (target)
      await form.save(() => change("PATCH", "/notify-targets/{target}", { path, body: form.changes }));
    else await change("POST", "/notify-targets/{target}", { path, body: bodyOf(values) });
    touch("notify/");
  };
  return (
    <FormDialog
      title={target ? `Target ${target.name}` : "Add a notification target"}
      submit={values.skipTest ? "Save" : target ? "Test and save" : "Test and add"}
      onSubmit={submit}
      onClose={onClose}
    >
      {!target && <NameField label="Name" {...field("name")} />}
      <Choice
        label="Type"
        {...field("type")}
        options={[
          ["mail", "mail"],
          ["json", "webhook with JSON"],
          ["slack", "Slack, or a compatible chat"],
          ["teams", "Microsoft Teams"],
          ["discord", "Discord"],
          ["ntfy", "ntfy"],
          ["heartbeat", "heartbeat for a monitoring service"],
        ]}
      />
      {values.type === "mail" ? (
        <MailFields form={form} />
      ) : (
        <TextField
          label="URL"
          hint={target ? "Leave as it is to keep the secret path" : "Its path is not shown again"}
          required
          {...field("url")}
        />
      )}
      {values.type === "heartbeat" ? (
        <TextField label="Interval, seconds" type="number" min={1} required {...field("intervalS")} />
      ) : (
        <Choice
          label="Severity"
          {...field("severity")}
          options={[
            ["warning", "all problems"],
            ["critical", "only critical problems"],
          ]}
        />
      )}
      <LoginFields form={form} isStored={target?.has_credentials ?? false} />
      <Folded title="Private CA">
        <TextArea
          label="Trusted certificates"
          hint="In PEM, in addition to those of the system"
          {...field("ca")}
        />
      </Folded>
      {target && (
        <Check checked={values.skipTest} onValue={field("skipTest").onValue}>
          Send no test, for example while the server is down
        </Check>
      )}
    </FormDialog>
  );
}

function MailFields({ form: { field } }: { form: Form<Values> }) {
  return (
    <>
      <TextField label="Recipients" hint="Separated by commas" required {...field("recipients")} />
      <TextField label="Mail server" placeholder="smtp.example.com:587" required {...field("server")} />
      <Choice
        label="Encryption"
        {...field("security")}
        options={[
          ["auto", "TLS on port 465, otherwise STARTTLS"],
          ["starttls", "STARTTLS"],
          ["tls", "TLS"],
          ["none", "none, for a relay on a trusted network"],
        ]}
      />
      <TextField label="Sender" hint="Leave empty for the login or the first recipient" {...field("from")} />
    </>
  );
}

function LoginFields({ form: { values, field }, isStored }: { form: Form<Values>; isStored: boolean }) {
  const login = loginOf(values);
  const options: [Values["login"], string][] = [
    ["none", "none"],
    ["password", "username and password"],
  ];
  if (values.type !== "mail") options.push(["token", "bearer token"]);
  if (isStored) options.unshift(["keep", "keep the stored credentials"]);
  const secret = { type: "password", autocomplete: "new-password", required: true } as const;
  return (
    <>
      <Choice label="Credentials" options={options} {...field("login")} value={login} />
      {login === "password" && (
        <>
          <TextField label="Username" required {...field("username")} />
          <TextField label="Password" {...secret} {...field("password")} />
        </>
      )}
      {login === "token" && <TextField label="Token" {...secret} {...field("token")} />}
    </>
  );
}
