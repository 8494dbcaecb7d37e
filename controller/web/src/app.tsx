import { session } from "./api/session";
import { path } from "./lib/router";
import { LoginPage } from "./pages/login";
import { Problem } from "./parts/feedback/notice";
import { Shell } from "./parts/layout/shell";
import { pageAt } from "./routes";

export function App() {
  const current = session.value;
  switch (current.state) {
    case "asking":
      return (
        <main class="login">
          <div class="asking">
            {current.error ? <Problem error={current.error} /> : "Connecting to the cluster…"}
          </div>
        </main>
      );
    case "out":
      return <LoginPage ended={current.ended} />;
    case "in":
      return <Shell>{pageAt(path.value)}</Shell>;
  }
}
