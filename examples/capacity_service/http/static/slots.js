// Shows the slots of pools, and lets the visitor choose some to sell.
// The view has no ids of slots, so they come from the look-up of each pool.

import { commands } from "./commands.js";
import { $, count, drawRows, noteLayout, number, onCommand, set } from "./drawing.js";
import { read } from "./nodes.js";
import { describeSlots, reserve } from "./reservations.js";

const RESERVATION_SLOTS_MAX = 366;
const BARS_MAX = 120;
const SORTABLE = /^\D*(\d+\D*|\d\d?:\d\d.*|\d{4}\D.*)$/;

const byNumbers = new Intl.Collator("en", { numeric: true }).compare;
const known = new Map(); // what the page has read about each pool in the table or the picker
let poolId = null; // the pool in the picker, also after that is closed, so that a rejected choice is not lost
let slots = []; // the slots in the picker
// The choice is a list of ids and not two ends, so a slot that another client adds never joins it.
let chosen = [];
let anchor = null; // the first end of a range that awaits its second one

const rowOf = (id) => [...$("pools").children].find((row) => row.key === id);

// Sorting finds the order of time only among ids that differ in nothing but one number, hh:mm, or a date with its year
// first. Other ids, such as mon, 9am, aug-31 or 31.08.2030, keep the pool's order, or a range would take wrong slots.
function inOrder(byId) {
  const ids = Object.keys(byId);
  const shapes = new Set(ids.map((id) => id.replace(/\d+/g, "#")));
  if (shapes.size === 1 && ids.every((id) => SORTABLE.test(id))) ids.sort(byNumbers);
  return ids.map((id) => ({ id, ...byId[id] }));
}

// A bar's height is the share that is free. If it stands for several slots, it shows the fullest.
function drawGlance(glance, all) {
  const perBar = Math.ceil(all.length / BARS_MAX);
  const shares = [];
  for (let index = 0; index < all.length; index += perBar) {
    shares.push(Math.min(...all.slice(index, index + perBar).map((slot) => slot.remaining / (slot.capacity || 1))));
  }
  const bars = (heightOf) => shares.map((share, x) => `M${x} 1h0.85v${-heightOf(share).toFixed(2)}h-0.85z`).join("");
  glance.querySelector("svg").setAttribute("viewBox", `0 0 ${shares.length} 1`);
  glance.querySelector(".all").setAttribute("d", bars(() => 1));
  glance.querySelector(".free").setAttribute("d", bars((share) => share && Math.max(share, 0.1)));
  glance.querySelector(".full").setAttribute("d", bars((share) => (share ? 0 : 0.25)));
  const soldOut = all.filter((slot) => slot.remaining === 0).length;
  const names = all.length ? describeSlots(all.map((slot) => slot.id)) : "No slots";
  set(glance.querySelector("small"), `${names} · ${number(soldOut)}\u00a0sold\u00a0out`);
}

async function load(id) {
  if (!known.has(id)) known.set(id, {});
  const pool = known.get(id);
  if (pool.isLoading) return;
  pool.isLoading = true;
  pool.askedAt = Date.now();
  const { status, body } = await read(`rpc/pools/${encodeURIComponent(id)}`);
  pool.isLoading = false;
  if (status !== 200 || known.get(id) !== pool) return;
  Object.assign(pool, { version: body.version, isClosed: body.closed, slots: inOrder(body.slots ?? {}) });
  if (rowOf(id)) drawGlance(rowOf(id).querySelector(".glance"), pool.slots);
  if ($("picker").open && id === poolId) drawSlots();
}

// Takes the table's pools that have slots. It reads the new ones, and then one in each round: the one in the picker,
// or else the changed one that has waited longest.
export function followSlots(pools) {
  if ($("picker").open) {
    const listed = pools.find((pool) => pool.pool_id === poolId);
    if (!listed || listed.version !== known.get(poolId)?.version) load(poolId);
    return;
  }
  for (const id of known.keys()) if (!pools.some((pool) => pool.pool_id === id)) known.delete(id);
  const changed = [];
  for (const { pool_id, version } of pools) {
    const pool = known.get(pool_id);
    if (!pool?.slots || !rowOf(pool_id).querySelector(".glance small").textContent) load(pool_id);
    else if (pool.version !== version) changed.push(pool_id);
  }
  changed.sort((one, other) => known.get(one).askedAt - known.get(other).askedAt);
  if (changed.length) load(changed[0]);
}

// Returns why the choice cannot be sold, if it cannot.
function obstacle(byId) {
  if (!known.get(poolId)?.slots) return "Loading the slots…";
  if (known.get(poolId).isClosed) return "This pool is closed.";
  if (!chosen.length) return $("singly").checked ? "Choose slots." : "Choose the first slot, and then the last.";
  if (chosen.length > RESERVATION_SLOTS_MAX) return `You chose ${count(chosen.length, "slot")}, and a reservation takes up to ${RESERVATION_SLOTS_MAX}.`;
  const gone = chosen.find((id) => !byId.has(id));
  if (gone) return `${gone} is no longer for sale. Choose again.`;
  const short = chosen.find((id) => byId.get(id).remaining < $("slot-units").valueAsNumber);
  return short && `${short} has ${number(byId.get(short).remaining)} left. Choose other slots or fewer units.`;
}

function drawChoice() {
  const byId = new Map(slots.map((slot) => [slot.id, slot]));
  const marked = new Set(chosen);
  for (const cell of $("slots").children) {
    if (cell.ariaPressed !== String(marked.has(cell.key))) cell.ariaPressed = marked.has(cell.key);
  }
  // Writing the same value again would disturb a list that is open.
  if ($("first").value !== (chosen[0] ?? "")) $("first").value = chosen[0] ?? "";
  if ($("last").value !== (chosen.at(-1) ?? "")) $("last").value = chosen.at(-1) ?? "";
  const reason = obstacle(byId);
  if (reason) {
    set($("choice"), reason, chosen.length ? "blocked" : "muted");
  } else {
    const least = Math.min(...chosen.map((id) => byId.get(id).remaining));
    set($("choice"), `${describeSlots(chosen)}: ${number(least)} available`, "");
  }
  $("slot-hold").disabled = Boolean(reason);
  $("slot-reserve").disabled = Boolean(reason);
}

function drawSlots() {
  slots = known.get(poolId)?.slots ?? [];
  drawRows($("slots"), "slot-cell", slots, (slot) => slot.id, (find, { id, remaining, capacity }, cell) => {
    const level = `${number(remaining)} of ${number(capacity)}`;
    if (find("b").textContent === level) return;
    set(find("span"), id);
    set(find("b"), level);
    cell.classList.toggle("full", remaining === 0);
    cell.style.setProperty("--free", `${(100 * remaining) / (capacity || 1)}%`);
  });
  for (const select of [$("first"), $("last")]) {
    drawRows(select, "slot-option", slots, (slot) => slot.id, (_, { id }, option) => set(option, id));
  }
  drawChoice();
}

export function openPicker(id) {
  if (id !== poolId) chosen = [];
  poolId = id;
  anchor = null;
  set($("picker-title"), id);
  $("slot-units").value = $("units").value;
  $("slot-seconds").value = $("seconds").value;
  drawSlots();
  // A modal dialog would cover the message. This one covers the window, and the rest is inert.
  $("picker").show();
  for (const part of document.querySelectorAll("header, main")) part.inert = true;
  $("slots").querySelector("[aria-pressed=true]")?.scrollIntoView({ block: "center" });
  load(id);
}

export function closePicker() {
  if (!$("picker").open) return;
  noteLayout();
  for (const part of document.querySelectorAll("header, main")) part.inert = false;
  $("picker").close();
  rowOf(poolId)?.querySelector(".choose").focus({ preventScroll: true });
}

function chooseRange(one, other) {
  const ids = slots.map((slot) => slot.id);
  const ends = [ids.indexOf(one), ids.indexOf(other)].filter((index) => index >= 0);
  chosen = ids.slice(Math.min(...ends), Math.max(...ends) + 1);
}

function choose(id) {
  if ($("singly").checked) {
    const marked = new Set(chosen);
    if (!marked.delete(id)) marked.add(id);
    chosen = slots.map((slot) => slot.id).filter((each) => marked.has(each));
  } else if (anchor === null) {
    chosen = [id];
    anchor = id;
  } else {
    chooseRange(anchor, id);
    anchor = null;
  }
  drawChoice();
}

// A first slot after the last one, or a last one before the first, starts a new range.
function chooseEnd({ target: select }) {
  const isInOrder = $("first").selectedIndex <= $("last").selectedIndex;
  if (isInOrder) chooseRange($("first").value, $("last").value);
  else chosen = [select.value];
  anchor = chosen.length === 1 ? chosen[0] : null;
  $("slots").children[select.selectedIndex].scrollIntoView({ block: "center" });
  drawChoice();
}

function sell(hold_s) {
  if (!$("slot-units").reportValidity()) return;
  closePicker();
  reserve({ pool_id: poolId, slots: chosen, quantity: $("slot-units").valueAsNumber, hold_s });
}

commands.addEventListener("answered", ({ detail: { body, answer } }) => {
  if (answer.status !== 200 || body.slots !== chosen) return;
  chosen = [];
  drawChoice();
});
$("slots").onclick = ({ target }) => target.closest("button") && choose(target.closest("button").key);
$("first").onchange = chooseEnd;
$("last").onchange = chooseEnd;
$("slot-units").oninput = drawChoice;
$("singly").onchange = () => {
  anchor = null;
  drawChoice();
};
onCommand($("slot-hold"), () => $("slot-seconds").reportValidity() && sell($("slot-seconds").valueAsNumber));
onCommand($("slot-reserve"), () => sell());
$("close-picker").onclick = closePicker;
document.addEventListener("keydown", (event) => event.key === "Escape" && closePicker());
