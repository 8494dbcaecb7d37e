import "./login.css";

import { useLayoutEffect, useRef, useState } from "preact/hooks";

import { logIn, offersSingleSignOn } from "../api/session";
import { useAction } from "../parts/feedback/action";
import { Button } from "../parts/buttons/button";
import { TextField } from "../parts/forms/field";
import { Notice, Problem } from "../parts/feedback/notice";

/** `ended`: the session has expired, and the user returns to the same page after logging in. */
export function LoginPage({ ended }: { ended: boolean }) {
  const [user, setUser] = useState("");
  const [password, setPassword] = useState("");
  const [singleSignOn, setSingleSignOn] = useState(false);
  const action = useAction({ quiet: true });
  const form = useRef<HTMLFormElement>(null);
  useLayoutEffect(() => {
    document.title = "Log in · Drover";
    form.current?.querySelector("input")?.focus();
    void offersSingleSignOn().then(setSingleSignOn);
  }, []);
  const submit = async (event: SubmitEvent) => {
    event.preventDefault();
    if (await action.run(() => logIn(user.trim(), password))) return;
    setPassword("");
    form.current?.querySelector<HTMLInputElement>("input[type=password]")?.focus();
  };
  return (
    <main class="login">
      <form ref={form} onSubmit={submit}>
        <div class="row">
          <img src="/icon.svg" alt="" width="28" height="28" />
          <h1>Log in to Drover</h1>
        </div>
        {ended && !action.error && (
          <Notice tone="info">Your session has ended. Log in to return to the same page.</Notice>
        )}
        {action.error && <Problem error={action.error} />}
        <TextField label="User" value={user} onValue={setUser} autocomplete="username" required />
        <TextField
          label="Password"
          type="password"
          value={password}
          onValue={setPassword}
          autocomplete="current-password"
          required
        />
        <Button type="submit" look="main" busy={action.busy}>
          Log in
        </Button>
        {singleSignOn && (
          <Button onClick={() => window.location.assign("/sso/start")}>Log in with single sign-on</Button>
        )}
      </form>
    </main>
  );
}
