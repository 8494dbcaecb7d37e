// The page of a screen is loaded with its first use, together with noVNC.

import { useEffect, useState } from "preact/hooks";

import { Notice } from "../../parts/notice";

export function LazyScreenPage({ name }: { name: string }) {
  const [loaded, setLoaded] = useState<typeof import("./page") | "failed" | null>(null);
  useEffect(() => {
    import("./page").then(setLoaded, () => setLoaded("failed"));
  }, []);
  if (loaded === "failed") return <Notice tone="bad">The screen cannot be loaded; reload this page.</Notice>;
  return loaded && <loaded.ScreenPage name={name} />;
}
