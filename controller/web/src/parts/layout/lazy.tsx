// A page whose code is loaded with its first use.

import type { FunctionComponent } from "preact";
import { useEffect, useState } from "preact/hooks";

import { Notice } from "../feedback/notice";

/** `what` names the page in the error message. */
export function lazy<P extends object>(what: string, load: () => Promise<FunctionComponent<P>>) {
  return function Lazy(props: P) {
    const [loaded, setLoaded] = useState<{ Page: FunctionComponent<P> } | "failed" | null>(null);
    useEffect(() => {
      load().then(
        (Page) => setLoaded({ Page }),
        () => setLoaded("failed"),
      );
    }, []);
    if (loaded === "failed") return <Notice tone="bad">{what} cannot be loaded; reload this page.</Notice>;
    return loaded && <loaded.Page {...props} />;
  };
}
