import "./copy.css";

import { useState } from "preact/hooks";

import { Button } from "./button";

/** Text with a copy button. Without clipboard access, a click selects the whole text. */
export function Copy({ text }: { text: string }) {
  const [result, setResult] = useState("Copy");
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      setResult("Copied");
    } catch {
      setResult("Copy manually");
    }
  };
  return (
    <div class="copy">
      <code>{text}</code>
      <Button icon="copy" onClick={copy}>
        <span aria-live="polite">{result}</span>
      </Button>
    </div>
  );
}
