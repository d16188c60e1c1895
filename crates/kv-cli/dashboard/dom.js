// A minimal virtual DOM. Elements are reused where possible, which preserves focus and selection.
// A string always becomes a text node.

const SVG = "http://www.w3.org/2000/svg";

/** @type {WeakMap<Node, Attributes>} */
const known = new WeakMap();

/**
 * Describes an element. `selector` is the tag name, followed by classes: `span.badge`.
 * @param {string} selector
 * @param {Attributes} attributes
 * @param {Content[]} children
 * @returns {Tag}
 */
export function h(selector, attributes = {}, ...children) {
  const [name = "div", ...classes] = selector.split(".");
  const all = [...classes, attributes.class].filter(Boolean).join(" ");
  return { name, attributes: { ...attributes, class: all || undefined }, children: flat(children) };
}

/**
 * Flattens content. Absent items become empty text nodes, so that their siblings keep their positions.
 * @param {Content} content
 * @returns {(Tag | string)[]}
 */
function flat(content) {
  return Array.isArray(content) ? content.flatMap(flat) : [content || ""];
}

/**
 * Makes `content` the children of `parent`.
 * @param {Element} parent
 * @param {Content} content
 */
export function render(parent, content) {
  let old = parent.firstChild;
  for (const wanted of flat(content)) {
    const node = old && fits(old, wanted) ? old : create(parent, wanted);
    if (!old) parent.append(node);
    else if (node !== old) old.replaceWith(node);
    if (typeof wanted !== "string") update(/** @type {HTMLElement} */ (node), wanted);
    else if (node.nodeValue !== wanted) node.nodeValue = wanted;
    old = node.nextSibling;
  }
  while (old) {
    const next = old.nextSibling;
    old.remove();
    old = next;
  }
}

/** @param {Node} node @param {Tag | string} wanted */
function fits(node, wanted) {
  if (typeof wanted === "string") return node instanceof Text;
  return node instanceof Element && node.localName === wanted.name;
}

/** @param {Element} parent @param {Tag | string} wanted @returns {ChildNode} */
function create(parent, wanted) {
  if (typeof wanted === "string") return document.createTextNode(wanted);
  const isSvg = wanted.name === "svg" || parent.namespaceURI === SVG;
  return isSvg ? document.createElementNS(SVG, wanted.name) : document.createElement(wanted.name);
}

/** @param {HTMLElement} element @param {Tag} wanted */
function update(element, { attributes, children }) {
  const before = known.get(element) ?? {};
  known.set(element, attributes);
  for (const name of Object.keys({ ...before, ...attributes })) {
    const value = attributes[name];
    if (["style", "on", "after"].includes(name) || value === before[name]) continue;
    if (value === undefined || value === null || value === false) element.removeAttribute(name);
    else element.setAttribute(name, value === true ? "" : String(value));
  }
  for (const name of Object.keys({ ...before.style, ...attributes.style })) {
    element.style.setProperty(name, String(attributes.style?.[name] ?? ""));
  }
  for (const type of Object.keys(attributes.on ?? {})) element.addEventListener(type, dispatch);
  render(element, children);
  attributes.after?.(element);
}

/** @this {Element} @param {Event} event */
function dispatch(event) {
  const handlers = /** @type {Record<string, (event: Event) => void> | undefined} */ (known.get(this)?.on);
  handlers?.[event.type]?.(event);
}

/**
 * The value of the field that fired an event.
 * @param {Event} event
 */
export function entered(event) {
  return /** @type {HTMLInputElement} */ (event.target).value;
}
