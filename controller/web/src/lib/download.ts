/** Time for the browser to begin saving the file. */
const KEEP_MS = 60_000;

/** Lets the browser save `content` as a file. */
export function download(name: string, content: Blob): void {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(content);
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), KEEP_MS);
}
