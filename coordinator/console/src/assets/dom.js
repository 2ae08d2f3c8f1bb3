// Elements made from data. Text is always text: nothing here, and nothing in the console, parses markup.

const PROPERTIES = new Set(["checked", "disabled", "open", "selected", "value"]);

/** An element. `on...` are handlers; null, undefined and false leave an attribute or a child out. */
export function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) element[name] = value;
    else if (PROPERTIES.has(name)) element[name] = value;
    else element.setAttribute(name, value === true ? "" : String(value));
  }
  element.append(...flat(children));
  return element;
}

/** An element of a picture. */
export function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

/** Puts these children into an element, in the place of what was there. */
export function fill(element, ...children) {
  element.replaceChildren(...flat(children));
}

function flat(children) {
  return children
    .flat(Infinity)
    .filter((child) => child !== null && child !== undefined && child !== false && child !== "")
    .map((child) => (child instanceof Node ? child : String(child)));
}

const HANDLERS = ["onclick", "onsubmit", "oninput", "onchange", "onkeydown"];
/** Attributes that say what a person has unfolded. */
const USER_STATE = new Set(["open", "aria-expanded"]);

/**
 * Makes `old` look like `fresh` and keeps what a person is doing there: focus, selection, what was typed or unfolded. A form stays as it is:
 * its handlers read its own fields.
 */
export function morph(old, fresh) {
  if (old.nodeType !== fresh.nodeType || old.nodeName !== fresh.nodeName) {
    old.replaceWith(fresh);
    return;
  }
  if (old.nodeName === "FORM") return;
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  for (const { name } of Array.from(old.attributes)) if (!fresh.hasAttribute(name) && !USER_STATE.has(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value && !(USER_STATE.has(name) && old.hasAttribute(name))) old.setAttribute(name, value);
  for (const handler of HANDLERS) old[handler] = fresh[handler];
  if (old.disabled !== undefined && old.disabled !== fresh.disabled) old.disabled = fresh.disabled;
  if (old.type === "checkbox") old.checked = fresh.checked;
  if ((old.nodeName === "PROGRESS" || old.type === "range") && old.value !== fresh.value) old.value = fresh.value;
  morphChildren(old, [...fresh.childNodes]);
}

/** A child with a key stays the same element when others come or go around it. */
function morphChildren(parent, wanted) {
  const keys = new Set(wanted.map(key));
  const kept = new Map();
  for (const child of [...parent.childNodes].filter((node) => key(node) !== undefined)) keys.has(key(child)) ? kept.set(key(child), child) : child.remove();
  wanted.forEach((child, place) => {
    const here = parent.childNodes[place] ?? null;
    const match = key(child) === undefined ? (here && key(here) === undefined ? here : null) : kept.get(key(child));
    kept.delete(key(child));
    if (!match || match !== here) parent.insertBefore(match ?? child, here);
    if (match) morph(match, child);
  });
  for (const rest of [...parent.childNodes].slice(wanted.length)) rest.remove();
}

function key(node) {
  return node.dataset?.key;
}
