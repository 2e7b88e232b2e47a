// The only module that creates DOM nodes. It uses createElement and textContent and never parses
// markup, so user data always stays text.
//
// Screens describe the content, and `render` applies the differences. This preserves focus,
// selection and typed input.

const SVG = "http://www.w3.org/2000/svg";
const PROPERTIES = new Set(["value", "checked", "disabled", "open", "selected", "indeterminate"]);
const rendered = new WeakMap(); // node -> its description

/** Describe an element: `h("button", {onclick: save}, "Save")`. `key` identifies siblings. */
export function h(name, properties, ...children) {
  const { key, ...rest } = properties ?? {};
  return { name, key, properties: rest, children: flat(children) };
}

/** Update the children of `parent` to match a description. */
export function render(parent, ...children) {
  reconcile(parent, flat(children), parent.namespaceURI === SVG);
}

function flat(children) {
  return children
    .flat(Infinity)
    .filter((each) => each !== null && each !== undefined && each !== false);
}

function reconcile(parent, wanted, isSvg) {
  const keys = new Set(wanted.map((each) => each.key).filter((key) => key !== undefined));
  const known = new Map();
  for (const node of [...parent.childNodes]) {
    const key = rendered.get(node)?.key;
    if (key === undefined) continue;
    if (keys.has(key)) known.set(key, node);
    else node.remove();
  }
  let present = parent.firstChild;
  for (const each of wanted) {
    const found = each.key === undefined ? present : known.get(each.key);
    const node = found && fits(found, each) ? found : make(each, isSvg);
    if (node === present) present = present.nextSibling;
    else parent.insertBefore(node, present);
    update(node, each, isSvg);
  }
  while (present) {
    const next = present.nextSibling;
    present.remove();
    present = next;
  }
}

function fits(node, wanted) {
  if (typeof wanted !== "object") return node.nodeType === Node.TEXT_NODE;
  const before = rendered.get(node);
  return before !== undefined && before.name === wanted.name && before.key === wanted.key;
}

function make(wanted, isSvg) {
  if (typeof wanted !== "object") return document.createTextNode("");
  if (isSvg || wanted.name === "svg") return document.createElementNS(SVG, wanted.name);
  return document.createElement(wanted.name);
}

function update(node, wanted, isSvg) {
  if (typeof wanted !== "object") {
    if (node.data !== String(wanted)) node.data = wanted;
    return;
  }
  const known = rendered.get(node);
  if (known === wanted) return; // the very same description: nothing differs
  const before = known?.properties ?? {};
  rendered.set(node, wanted);
  for (const name of Object.keys(before)) {
    if (!(name in wanted.properties)) change(node, name, null);
  }
  // A select has its value only once it has its options.
  reconcile(node, wanted.children, isSvg || wanted.name === "svg");
  for (const [name, value] of Object.entries(wanted.properties)) {
    if (before[name] !== value) change(node, name, value);
  }
}

function change(node, name, value) {
  if (name.startsWith("on")) node[name] = value;
  else if (PROPERTIES.has(name)) node[name] = value ?? "";
  else if (value === null || value === undefined || value === false) node.removeAttribute(name);
  else node.setAttribute(name, value === true ? "" : value);
}
