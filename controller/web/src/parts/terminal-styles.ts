// xterm.js styles itself by `style` elements and attributes. The page's content security policy forbids those in the document, as
// an attacker would add them, but lets scripts set the same rules by style sheet objects and `element.style`. So this turns the
// former into the latter, for elements of the kinds that xterm.js makes; nothing else in the console makes such.

export function allowTerminalStyles(): void {
  const createElement = document.createElement.bind(document);
  document.createElement = (name: string, options?: ElementCreationOptions) =>
    name === "style" ? sheetElement(createElement("template")) : createElement(name, options);

  HTMLSpanElement.prototype.setAttribute = function (name, value) {
    if (name === "style") this.style.cssText = value;
    else Element.prototype.setAttribute.call(this, name, value);
  };
}

/** Makes `element` take rules as a `style` element does, as long as it is not removed. */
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
