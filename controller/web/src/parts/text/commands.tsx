import { unbroken } from "./unbroken";

/** A text of the cluster, with the commands that it has between backticks shown as code. */
export function WithCommands({ text }: { text: string }) {
  const parts = text.split(/`([^`]+)`/);
  return (
    <>{parts.map((part, index) => (index % 2 === 1 ? <code>{unbroken(part)}</code> : unbroken(part)))}</>
  );
}
