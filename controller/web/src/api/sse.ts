// Parses server-sent events. The browser's `EventSource` hides why a connection was refused.

export interface Message {
  id: string | null;
  data: string;
}

/** Accepts text in chunks of any size and returns the complete messages. */
export class SseParser {
  private rest = "";
  private id: string | null = null;
  private data: string[] = [];

  push(piece: string): Message[] {
    const messages: Message[] = [];
    const lines = (this.rest + piece).split("\n");
    this.rest = lines.pop() ?? "";
    for (const line of lines) {
      const message = this.line(line.replace(/\r$/, ""));
      if (message) messages.push(message);
    }
    return messages;
  }

  private line(line: string): Message | null {
    if (line === "") {
      const message = this.data.length > 0 ? { id: this.id, data: this.data.join("\n") } : null;
      this.data = [];
      return message;
    }
    const colon = line.indexOf(":");
    const name = colon < 0 ? line : line.slice(0, colon);
    const value = colon < 0 ? "" : line.slice(colon + 1).replace(/^ /, "");
    if (name === "id") this.id = value;
    if (name === "data") this.data.push(value);
    return null;
  }
}
