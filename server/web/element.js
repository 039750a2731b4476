/**
 * DOM helpers. To prevent XSS, client-supplied strings (names, reasons, labels) only ever become text nodes
 * or inert attribute values. The content security policy (`require-trusted-types-for`) enforces this.
 *
 * @module
 */
import { shortName } from "./format.js";

const SVG = "http://www.w3.org/2000/svg";
/** How long a button shows "Copied". */
const COPIED_MS = 2_000;

/** @typedef {Node | string | null | undefined} Child Null and undefined are skipped. */
/**
 * @typedef {Readonly<Record<string, string | number | boolean | undefined>>} Attributes False and undefined
 *   are left out, true is an empty value.
 */

/**
 * Creates an HTML element.
 *
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag
 * @param {Attributes} [attributes]
 * @param {...Child} children
 * @returns {HTMLElementTagNameMap[T]}
 */
export function element(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/**
 * Creates an SVG element.
 *
 * @template {keyof SVGElementTagNameMap} T
 * @param {T} tag
 * @param {Attributes} [attributes]
 * @param {...Child} children
 * @returns {SVGElementTagNameMap[T]}
 */
export function svgElement(tag, attributes = {}, ...children) {
  return fill(document.createElementNS(SVG, tag), attributes, children);
}

/**
 * Returns an element from `page.html` by id. Throws if it is missing or has the wrong type.
 *
 * @template {HTMLElement} T
 * @param {string} id
 * @param {new () => T} kind
 * @returns {T}
 */
export function byId(id, kind) {
  const node = document.getElementById(id);
  if (!(node instanceof kind)) throw new Error(`Element #${id} is missing or is not an ${kind.name}.`);
  return node;
}

/**
 * Sets a node's text only if it changed, which preserves the selection and keeps screen readers quiet.
 *
 * @param {Node} node
 * @param {string} text
 */
export function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

/**
 * Reconciles a parent's children with the given list, moving only misplaced elements, and keeps the focus. If
 * the focused element is removed, focuses the enclosing section.
 *
 * @param {Element} parent
 * @param {readonly Element[]} children
 */
export function reconcileChildren(parent, children) {
  const childSet = new Set(children);
  const focused = document.activeElement;
  const hasFocus = focused instanceof HTMLElement && parent.contains(focused);
  for (const child of [...parent.children]) if (!childSet.has(child)) child.remove();
  for (const [index, child] of children.entries()) {
    const current = parent.children[index];
    if (current !== child) parent.insertBefore(child, current ?? null);
  }
  if (!hasFocus || parent.contains(document.activeElement)) return;
  // Moving an element also takes the focus from it.
  const target = focused.isConnected ? focused : parent.closest("section");
  target?.focus({ preventScroll: true });
}

/**
 * Makes a parent's children equal to the given ones. Nodes that correspond are updated in place, which
 * preserves the focus and the text selection. A button thus keeps its first listeners, so its `data-key` must
 * determine what they do. If the focused button is removed, the focus moves to one with the same `data-key`.
 *
 * @param {HTMLElement} parent
 * @param {readonly Child[]} children
 */
export function replaceAll(parent, children) {
  const key = parent.contains(document.activeElement) ? keyOf(document.activeElement) : undefined;
  patchChildren(parent, element("div", {}, ...children));
  if (!key || parent.contains(document.activeElement)) return;
  [...parent.querySelectorAll("button")].find((button) => keyOf(button) === key)?.focus();
}

/** @param {Node | null} node */
function keyOf(node) {
  return node instanceof HTMLElement ? node.dataset["key"] : undefined;
}

/**
 * @param {Node} parent
 * @param {Node} model Loses the children that `parent` lacks.
 */
function patchChildren(parent, model) {
  const [nodes, models] = [[...parent.childNodes], [...model.childNodes]];
  for (const node of nodes.slice(models.length)) node.remove();
  for (const [index, wanted] of models.entries()) {
    const node = nodes[index];
    if (!node) parent.appendChild(wanted);
    else if (node.nodeName !== wanted.nodeName || keyOf(node) !== keyOf(wanted)) node.replaceWith(wanted);
    else if (node instanceof HTMLElement && wanted instanceof HTMLElement) patchElement(node, wanted);
    else setText(node, wanted.textContent ?? "");
  }
}

/**
 * @param {HTMLElement} node
 * @param {HTMLElement} model
 */
function patchElement(node, model) {
  for (const name of node.getAttributeNames()) if (!model.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of model.attributes) {
    // The content security policy forbids style attributes but allows the CSSOM.
    if (name === "style") node.style.cssText = value;
    else node.setAttribute(name, value);
  }
  patchChildren(node, model);
}

/**
 * Makes a button that looks like a link, and opens the panel of a lock.
 *
 * @param {string} name
 * @param {(name: string) => void} onOpen
 */
export function nameButton(name, onOpen) {
  const button = element(
    "button",
    { type: "button", class: "link mono", "aria-haspopup": "dialog", "data-key": name, title: name },
    element("bdi", {}, shortName(name)),
  );
  button.addEventListener("click", () => onOpen(name));
  return button;
}

/**
 * Makes a button copy text. Uses `execCommand`, because the Clipboard API requires a secure context.
 *
 * @param {HTMLElement} button
 * @param {() => string} read
 */
export function bindCopyButton(button, read) {
  const label = button.textContent ?? "";
  button.addEventListener("click", () => {
    const onCopy = (/** @type {ClipboardEvent} */ event) => {
      event.clipboardData?.setData("text/plain", read());
      event.preventDefault();
    };
    document.addEventListener("copy", onCopy, { once: true });
    setText(button, document.execCommand("copy") ? "Copied" : "Cannot copy");
    document.removeEventListener("copy", onCopy);
    setTimeout(() => setText(button, label), COPIED_MS);
  });
}

/**
 * @template {Element} T
 * @param {T} node
 * @param {Attributes} attributes
 * @param {readonly Child[]} children
 * @returns {T}
 */
function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== undefined && value !== false) node.setAttribute(name, value === true ? "" : String(value));
  }
  node.append(...children.filter((child) => child !== null && child !== undefined));
  return node;
}
