/** The text of a user's file. Unlike `Blob.text`, `FileReader` lets a byte order mark select UTF-16. */
export function readText(file: Blob): Promise<string> {
  return new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve(reader.result as string);
    reader.onerror = () => reject(reader.error ?? new Error("The file cannot be read"));
    reader.readAsText(file);
  });
}
