// xterm.js uses `style` elements and attributes, which the content security policy forbids because an attacker
// could inject them. This module converts them to style sheet objects and `element.style`, which the policy allows.
// It affects only the kinds of elements that xterm.js creates; nothing else in the console creates such styles.

export function allowTerminalStyles(): void {
  const createElement = document.createElement.bind(document);
  document.createElement = (name: string, options?: ElementCreationOptions) =>
    name === "style" ? sheetElement(createElement("template")) : createElement(name, options);

  HTMLSpanElement.prototype.setAttribute = function (name, value) {
    if (name === "style") this.style.cssText = value;
    else Element.prototype.setAttribute.call(this, name, value);
  };
}

/** Makes `element` act like a `style` element until it is removed. */
function sheetElement(element: HTMLElement): HTMLElement {
  const sheet = new CSSStyleSheet();
  document.adoptedStyleSheets = [...document.adoptedStyleSheets, sheet];
  Object.defineProperty(element, "textContent", { set: (rules: string) => sheet.replaceSync(rules) });
  element.remove = () => {
    document.adoptedStyleSheets = document.adoptedStyleSheets.filter((each) => each !== sheet);
    HTMLElement.prototype.remove.call(element);
  };
  return element;
}
