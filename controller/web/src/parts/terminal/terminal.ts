// A terminal based on xterm.js, which is loaded when the first console opens.

import "@xterm/xterm/css/xterm.css";

import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";

import { allowTerminalStyles } from "./terminal-styles";

/** The width that guests assume for a serial console. They never learn the real size. */
const COLUMNS_MIN = 80;
const SCROLLBACK_LINES = 10_000;
/** With Ctrl, this key leaves the terminal, as in `ctl vm console`. */
const LEAVE_KEY = "]";

allowTerminalStyles();

export interface TerminalHandle {
  write: (data: Uint8Array | string) => void;
  focus: () => void;
  setScreenReader: (isOn: boolean) => void;
  dispose: () => void;
}

export interface TerminalListener {
  input: (data: string) => void;
  /** Called on Ctrl-] to move the focus out, because Tab goes to the guest. */
  leave: () => void;
}

export function openTerminal(element: HTMLElement, { input, leave }: TerminalListener): TerminalHandle {
  const terminal = new Terminal({
    fontFamily: getComputedStyle(document.documentElement).getPropertyValue("--mono"),
    fontSize: 13,
    scrollback: SCROLLBACK_LINES,
    cursorBlink: true,
    // Enforce a minimum contrast, because guests may choose unreadable colours.
    minimumContrastRatio: 4.5,
    theme: {
      background: "#0a0f0e",
      foreground: "#dbe5e0",
      cursor: "#63d2bb",
      selectionBackground: "#2c5b50",
    },
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(element);
  terminal.onData(input);
  terminal.onBinary(input);
  terminal.attachCustomKeyEventHandler((event) => {
    if (!event.ctrlKey || event.key !== LEAVE_KEY) return true;
    if (event.type === "keydown") leave();
    return false;
  });
  const resize = () => {
    const size = fit.proposeDimensions();
    if (size && size.rows > 0) terminal.resize(Math.max(COLUMNS_MIN, size.cols), size.rows);
  };
  const sizes = new ResizeObserver(resize);
  sizes.observe(element);
  return {
    write: (data) => terminal.write(data),
    focus: () => terminal.focus(),
    setScreenReader: (isOn) => {
      terminal.options.screenReaderMode = isOn;
    },
    dispose: () => {
      sizes.disconnect();
      terminal.dispose();
    },
  };
}
