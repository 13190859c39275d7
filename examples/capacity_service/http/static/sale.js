// Shows a pool in the panel and sells from it, and draws the slots of the table's pools.
// The view has no ids of slots, so they come from the look-up of each pool.

import { commands } from "./commands.js";
import { $, count, drawRows, number, set } from "./drawing.js";
import { readPool } from "./nodes.js";
import { openPanel, subject } from "./panel.js";
import { reserve } from "./reservations.js";
import { byNumbers, describeSpan, idsFrom, inOrder, isCounted } from "./slot_ids.js";

const RESERVATION_SLOTS_MAX = 366;
const BARS_MAX = 120;

const known = new Map(); // what the page has read about each pool in the table or the panel
let poolId = null; // the pool in the panel, also after that is closed, so that the choice is not lost
let slots = []; // the slots in the panel
// The choice is a list of ids and not two ends, so a slot that another client adds never joins it.
let chosen = [];
let clicked = null; // the slot that was clicked last

const rowOf = (id) => [...$("pools").children].find((row) => row.key === id);
const levelOf = ({ remaining, capacity }) => `${number(remaining)} of ${number(capacity)}`;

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
  const names = all.length ? describeSpan(all.map((slot) => slot.id)) : "No slots";
  set(glance.querySelector("small"), `${names} · ${number(soldOut)}\u00a0sold\u00a0out`);
}

async function load(id) {
  if (!known.has(id)) known.set(id, {});
  const pool = known.get(id);
  if (pool.isLoading) return;
  pool.isLoading = true;
  pool.askedAt = Date.now();
  const { status, body } = await readPool(id);
  pool.isLoading = false;
  if (known.get(id) !== pool) return;
  pool.isStale = status !== 200;
  if (status === 200) Object.assign(pool, { found: body, slots: inOrder(body.slots) });
  const glance = rowOf(id)?.querySelector(".glance");
  glance?.classList.toggle("stale", pool.isStale);
  if (glance && pool.slots) drawGlance(glance, pool.slots);
  if (subject?.sale === id) drawPool();
}

// Takes the table's pools. It reads the new ones that have slots, and then one changed pool in each round: the one in
// the panel, or else the one that has waited longest.
export function followPools(rows) {
  const hasChanged = ({ pool_id, version }) => known.get(pool_id)?.isStale || known.get(pool_id)?.found?.version !== version;
  if (subject?.sale) {
    const listed = rows.find(({ pool }) => pool.pool_id === poolId);
    if (!listed || hasChanged(listed.pool)) load(poolId);
    return;
  }
  const pools = rows.filter((row) => row.has_slots).map((row) => row.pool);
  for (const id of known.keys()) if (!pools.some((pool) => pool.pool_id === id)) known.delete(id);
  const changed = [];
  for (const pool of pools) {
    if (!known.get(pool.pool_id)?.found || !rowOf(pool.pool_id).querySelector(".glance small").textContent) load(pool.pool_id);
    else if (hasChanged(pool)) changed.push(pool.pool_id);
  }
  changed.sort((one, other) => known.get(one).askedAt - known.get(other).askedAt);
  if (changed.length) load(changed[0]);
}

// Returns why the choice cannot be sold, if it cannot.
function obstacle() {
  const { found, isStale } = known.get(poolId);
  const units = $("units").valueAsNumber;
  if (isStale) return "This pool cannot be read, so its numbers may be old. The page keeps trying.";
  if (!found) return "Loading…";
  if (found.closed) return "This pool is closed.";
  if (!found.slots) return found.remaining < units && `This pool has ${number(found.remaining)} left.`;
  if (!chosen.length) return $("singly").checked ? "Choose slots." : "Choose the first slot, and then the last.";
  const missing = chosen.find((id) => !Object.hasOwn(found.slots, id));
  if (missing) return `${missing} is not on sale. Choose another range, or slots one by one.`;
  if (chosen.length > RESERVATION_SLOTS_MAX) return `You chose ${count(chosen.length, "slot")}, and a reservation takes up to ${RESERVATION_SLOTS_MAX}.`;
  const short = chosen.find((id) => found.slots[id].remaining < units);
  return short && `${short} has ${number(found.slots[short].remaining)} left. Choose other slots or fewer units.`;
}

function drawChoice() {
  const marked = new Set(chosen);
  for (const cell of $("slots").children) {
    if (cell.ariaPressed !== String(marked.has(cell.key))) cell.ariaPressed = marked.has(cell.key);
  }
  // Writing the same value again would disturb a list that is open.
  if ($("first").value !== (chosen[0] ?? "")) $("first").value = chosen[0] ?? "";
  if ($("last").value !== (chosen.at(-1) ?? "")) $("last").value = chosen.at(-1) ?? "";
  const reason = obstacle();
  let offer = `${count($("units").valueAsNumber || 0, "unit")} of ${poolId}`;
  if (chosen.length) offer += ` in ${count(chosen.length, "slot")}: ${chosen.join(", ")}`;
  set($("choice"), reason || offer, reason ? "blocked" : "");
  set($("sell"), $("seconds").value ? "Hold" : "Reserve");
  $("sell").disabled = Boolean(reason);
}

function drawPool() {
  const pool = known.get(poolId);
  slots = pool.slots ?? [];
  $("sale").classList.toggle("stale", Boolean(pool.isStale));
  $("range-of-slots").hidden = !pool.found?.slots;
  set($("available"), pool.found && !pool.found.slots ? `${levelOf(pool.found)} available` : "");
  drawRows($("slots"), "slot-cell", slots, (slot) => slot.id, (find, slot, cell) => {
    if (find("b").textContent === levelOf(slot)) return;
    set(find("span"), slot.id);
    set(find("b"), levelOf(slot));
    cell.classList.toggle("full", slot.remaining === 0);
    cell.style.setProperty("--free", `${(100 * slot.remaining) / (slot.capacity || 1)}%`);
  });
  for (const select of [$("first"), $("last")]) {
    drawRows(select, "slot-option", slots, (slot) => slot.id, (_, { id }, option) => set(option, id));
  }
  drawChoice();
}

function clearSale() {
  chosen = [];
  clicked = null;
  $("sale").reset();
}

export function openSale(id) {
  if (id !== poolId) clearSale();
  poolId = id;
  clicked = null;
  known.set(id, {}); // Under load, the table's copy can be seconds old.
  openPanel("sale", id, id);
  drawPool();
  load(id);
}

// A range of dates or numbers also has the ids that the pool lacks, so that a stay with a hole is refused.
function chooseRange(...ends) {
  const ids = slots.map((slot) => slot.id);
  const places = ends.map((id) => ids.indexOf(id)).filter((index) => index >= 0);
  const series = isCounted(ids) ? idsFrom(...ends.toSorted(byNumbers)) : null;
  if (ends.every((id) => series?.includes(id)) || series?.length > RESERVATION_SLOTS_MAX) chosen = series;
  else chosen = ids.slice(Math.min(...places), Math.max(...places) + 1);
}

// The last two slots that were clicked are the range's ends. So neither a stray click nor a repeated one shifts it.
function choose(id) {
  if ($("singly").checked) {
    const marked = new Set(chosen);
    if (!marked.delete(id)) marked.add(id);
    chosen = slots.map((slot) => slot.id).filter((each) => marked.has(each));
  } else if (id !== clicked) {
    chooseRange(clicked ?? id, id);
    clicked = id;
  }
  drawChoice();
}

// A first slot after the last one, or a last one before the first, starts a new range.
function chooseEnd({ target: select }) {
  const isInOrder = $("first").value && $("first").selectedIndex <= $("last").selectedIndex;
  if (isInOrder) chooseRange($("first").value, $("last").value);
  else chosen = [select.value];
  clicked = select.value;
  $("slots").children[select.selectedIndex].scrollIntoView({ block: "center" });
  drawChoice();
}

function wantedSale() {
  const wanted = { pool_id: poolId, quantity: $("units").valueAsNumber };
  if (chosen.length) wanted.slots = chosen;
  if ($("seconds").value) wanted.hold_s = $("seconds").valueAsNumber;
  return wanted;
}

$("sale").onsubmit = (event) => {
  event.preventDefault();
  reserve(wantedSale());
};
// Enter in a field, a list or the checkbox would sell a choice that is only half made.
$("sale").onkeydown = (event) => {
  if (event.key === "Enter" && !event.target.matches("button")) event.preventDefault();
};
// A late reply leaves a choice that the visitor has made since.
commands.addEventListener("answered", ({ detail: { body, answer } }) => {
  const isSameChoice = JSON.stringify({ ...wantedSale(), reservation_id: body.reservation_id }) === JSON.stringify(body);
  if (answer.status === 200 && isSameChoice) clearSale();
  if (subject?.sale) drawChoice();
});
$("slots").onclick = ({ target }) => target.closest("button") && choose(target.closest("button").key);
$("first").onchange = chooseEnd;
$("last").onchange = chooseEnd;
$("units").oninput = drawChoice;
$("seconds").oninput = drawChoice;
$("singly").onchange = () => {
  clicked = null;
  drawChoice();
};
$("clear").onclick = () => {
  clearSale();
  drawChoice();
};
