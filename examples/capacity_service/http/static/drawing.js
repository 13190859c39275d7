// Writes to the page. All data is written as text, never as HTML.

const MESSAGE_MS = 10_000;

export const $ = (id) => document.getElementById(id);
export const number = (value) => value.toLocaleString("en");
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

let messageTimer;

// Writing the same text again would end a selection, and make a screen reader repeat it.
export function set(element, text, className = element.className) {
  if (element.textContent !== text) element.textContent = text;
  if (element.className !== className) element.className = className;
}

// Keeps the row of each key in place, so that the keyboard's focus survives an update.
export function drawRows(list, template, items, keyOf, fill) {
  const keys = new Set(items.map(keyOf));
  const rows = new Map([...list.children].map((row) => [row.key, row]));
  for (const [key, row] of rows) if (!keys.has(key)) row.remove();
  let place = list.firstElementChild;
  for (const item of items) {
    const row = rows.get(keyOf(item)) ?? $(template).content.firstChild.cloneNode(true);
    row.key = keyOf(item);
    if (row === place) place = row.nextElementSibling;
    else list.insertBefore(row, place);
    fill((selector) => row.querySelector(selector), item, row);
  }
}

export function say(text, tone = "") {
  set($("message"), text, tone);
  clearTimeout(messageTimer);
  if (text && tone !== "info") messageTimer = setTimeout(say, MESSAGE_MS, "");
}

$("message").onclick = () => say("");
// The first click of a double click may open or close the panel, so the second would reach another button.
document.addEventListener("click", (event) => {
  if (event.detail < 2 || !event.target.closest("button:not(#previous, #next)")) return;
  event.preventDefault();
  event.stopPropagation();
}, { capture: true });
// A key that is held down would send its command again after each reply.
document.addEventListener("keydown", (event) => {
  if (event.repeat && event.key === "Enter") event.preventDefault();
});
