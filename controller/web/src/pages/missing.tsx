import { Page } from "../parts/layout/page";

export function MissingPage() {
  return (
    <Page title="Page not found">
      <p>
        The address may be mistyped. <a href="/">Go to the overview</a>
      </p>
    </Page>
  );
}
