// Lets users change their own passwords.

import { change } from "../../api/client";
import { touch } from "../../api/live";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { say } from "../../parts/feedback/toasts";
import { TextField } from "../../parts/forms/field";
import { useForm } from "../../parts/forms/form";

export function OwnPasswordButton() {
  return (
    <DialogButton dialog={(close) => <PasswordDialog onClose={close} />}>Change your password</DialogButton>
  );
}

function PasswordDialog({ onClose }: { onClose: () => void }) {
  const { values, field } = useForm({ current: "", chosen: "", repeated: "" });
  const submit = async () => {
    const body = { current_password: values.current, new_password: values.chosen };
    await change("POST", "/session/password", { body });
    touch("token/");
    say("Your password was changed");
  };
  const secret = { type: "password", required: true } as const;
  return (
    <FormDialog
      title="Change your password"
      submit="Change the password"
      why={values.chosen === values.repeated ? null : "The two new passwords differ"}
      onSubmit={submit}
      onClose={onClose}
    >
      <p>
        Your other sessions end, and your tokens stay valid. With single sign-on, your identity provider has
        the password.
      </p>
      <TextField label="Current password" autocomplete="current-password" {...secret} {...field("current")} />
      <TextField
        label="New password"
        hint="12 to 256 characters"
        autocomplete="new-password"
        {...secret}
        {...field("chosen")}
      />
      <TextField label="New password again" autocomplete="new-password" {...secret} {...field("repeated")} />
    </FormDialog>
  );
}
