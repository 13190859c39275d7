// Writes to the page, and keeps a click from reaching a button that has only just come under the pointer.
// All data is written as text, never as HTML.

const REACTION_MS = 700;
const MESSAGE_MS = 10_000;
// What a visitor can aim at, from front to back.
const LAYERS = ["#message", "#picker .button", "#picker", "#holds .button", "#holds", "#offline", "main :is(button, input)"];

export const $ = (id) => document.getElementById(id);
export const number = (value) => value.toLocaleString("en");
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

let layouts = []; // what the visitor saw before each recent change
let isDrawing = false;
let messageTimer;

const scrollPosition = () => `${scrollY} ${$("open").scrollTop}`;

function isInSight(element, box) {
  if (!element.matches("button, input")) return true;
  return document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2) === element;
}

// Call this before a change that can move, cover or uncover a button. `set` and `drawRows` do.
export function noteLayout() {
  if (isDrawing) return;
  isDrawing = true;
  const elements = LAYERS.flatMap((selector) => [...document.querySelectorAll(selector)]);
  const boxes = elements.map((element) => ({ element, box: element.getBoundingClientRect() }));
  const targets = boxes.filter(({ element, box }) => box.width > 0 && isInSight(element, box));
  // The browser may scroll to make up for the change, so the position is read afterwards.
  queueMicrotask(() => {
    isDrawing = false;
    const endedAt = performance.now();
    layouts = layouts.filter((each) => endedAt - each.endedAt < REACTION_MS);
    layouts.push({ targets, endedAt, scrolled: scrollPosition() });
  });
}

// The page is live: a hold expires, a message ends, or another client adds a pool while the finger is on its way.
function wasAimedElsewhere({ currentTarget: button, clientX: x, clientY: y }) {
  return layouts.some(({ targets, endedAt, scrolled }) => {
    if (performance.now() - endedAt > REACTION_MS || scrolled !== scrollPosition()) return false;
    const target = targets.find(({ box }) => box.left <= x && x < box.right && box.top <= y && y < box.bottom);
    return target !== undefined && !target.element.contains(button);
  });
}

// A double or triple click is one command. A key has the `detail` 0, and goes to the focused button wherever that is.
export function onCommand(button, send) {
  button.onclick = (event) => {
    if (event.detail > 1) return;
    if (event.detail === 1 && wasAimedElsewhere(event)) say("The page changed as you clicked, so the click did nothing.", "warning");
    else send();
  };
}

// Writing the same text again would end a selection, and make a screen reader repeat it.
export function set(element, text, className = element.className) {
  noteLayout();
  if (element.textContent !== text) element.textContent = text;
  if (element.className !== className) element.className = className;
}

// Keeps the row of each key in place, so that the keyboard's focus survives an update.
export function drawRows(list, template, items, keyOf, fill) {
  noteLayout();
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
// A key that is held down would send its command again after each reply.
document.addEventListener("keydown", (event) => {
  if (event.repeat && event.key === "Enter") event.preventDefault();
});
