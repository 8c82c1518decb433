// DOM helpers. User-supplied strings (names, keys, values) only ever become text nodes, never markup.

/** @param {string} id @returns {HTMLElement} */
export const $ = (id) => document.getElementById(id);

/**
 * @param {string} tag with optional classes: `td.old` @param {...(Node | string)} children
 * @returns {HTMLElement}
 */
export function element(tag, ...children) {
  const [type, ...classes] = tag.split('.');
  const node = document.createElement(type);
  node.classList.add(...classes);
  node.append(...children);
  return node;
}

/** Leaves unchanged text alone, to preserve the selection. @param {Node} node @param {string} text */
export function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

/** @type {WeakMap<Node, Map<string, HTMLElement>>} */
const childrenById = new WeakMap();
/**
 * Makes a node's children match a list, reusing the existing child of each id.
 * @template {{id: string}} T
 * @param {HTMLElement} parent @param {T[]} items
 * @param {(item: T) => HTMLElement} create @param {(node: HTMLElement, item: T) => void} update
 */
export function syncChildren(parent, items, create, update) {
  const before = childrenById.get(parent) ?? new Map();
  const after = new Map(items.map((item) => [item.id, before.get(item.id) ?? create(item)]));
  for (const [id, node] of before) if (!after.has(id)) node.remove();
  let next = parent.firstElementChild;
  for (const item of items) {
    const node = after.get(item.id);
    if (node === next) next = next.nextElementSibling;
    else parent.insertBefore(node, next);
    update(node, item);
  }
  childrenById.set(parent, after);
}
