// The form that creates or changes a pool. After Edit, it sends only what differs from the pool as it was loaded.

import { onReply, start } from "./commands.js";
import { $, count, number, say } from "./drawing.js";
import { readPool } from "./nodes.js";
import { DAY_MS, SLOTS_MAX, dateText, describeSlots, idsFrom, inOrder } from "./slot_ids.js";

const LABELS_MAX = 32;
const TEXT_MAX_CHARS = 256;
const CAPACITY_MAX = 1_000_000_000;

const form = $("create");
const { pool, capacity, slots, region, labels } = form.elements;
const FIELDS = [pool, capacity, slots, region, labels];
let loaded = {}; // the texts that Edit has put in the fields, and the `capacities` of the pool's slots
let sent = null; // the last request, until the visitor changes the form

class Mistake extends Error {}

function checkedId(text, what) {
  if (/^[\w.:-]{1,128}$/.test(text) && !/^\.\.?$/.test(text)) return text;
  throw new Mistake(`"${text.slice(0, 40)}" cannot be ${what}. Use up to 128 letters, digits and . _ : - without spaces.`);
}

export const labelsText = (pairs) => Object.entries(pairs).map((pair) => pair.join("=")).join(", ");

function parseLabels(text) {
  const pairs = text.split(/,(?=[^,]*=)/).map((pair) => pair.split(/=(.*)/, 2).map((part) => part.trim()));
  if (pairs.length > LABELS_MAX) throw new Mistake(`A pool has up to ${LABELS_MAX} labels.`);
  for (const [name, value] of pairs) {
    if (!value) throw new Mistake("Write labels as in kind=gpu, floor=2.");
    if ([...value].length > TEXT_MAX_CHARS) throw new Mistake(`A label's text has up to ${TEXT_MAX_CHARS} characters.`);
    checkedId(name, "a label's name");
  }
  return Object.fromEntries(pairs);
}

// Returns the ids of "hall", "2030-08-01 to 2030-08-31" or "hour-01 to hour-24".
function expand(text) {
  const ends = text.split(/\s+to\s+/);
  if (ends.length !== 2) return [text];
  const ids = idsFrom(...ends);
  if (!ids) throw new Mistake("Write a range with dates that exist, as in 2030-08-01 to 2030-08-31, or as hour-1 to hour-24.");
  if (!ids.length) throw new Mistake("A range of slots must not end before it starts.");
  return ids;
}

// The reverse of `parseSlots`.
function slotsText(all, shared) {
  const runs = [];
  for (const { id, capacity } of all) {
    const run = runs.at(-1);
    if (run?.capacity === capacity && idsFrom(run.last ?? run.first, id)?.[1] === id) run.last = id;
    else runs.push({ first: id, capacity });
  }
  return runs.map(({ first, last, capacity }) => first + (last ? ` to ${last}` : "") + (capacity === shared ? "" : `=${capacity}`)).join(", ");
}

function parseSlots(text) {
  const capacities = new Map();
  for (const item of text.split(",").filter((each) => each.trim())) {
    const [names, units = capacity.value] = item.split(/=(.*)/, 2).map((part) => part.trim());
    if (!/^\d+$/.test(units) || Number(units) > CAPACITY_MAX) {
      throw new Mistake(`Enter a capacity of up to ${number(CAPACITY_MAX)} for all slots, or one for each, as in vip=20, hall=500.`);
    }
    for (const id of expand(names)) capacities.set(checkedId(id, "a slot's id"), Number(units));
  }
  if (capacities.size > SLOTS_MAX) throw new Mistake(`A pool has up to ${number(SLOTS_MAX)} slots.`);
  return Object.fromEntries(capacities);
}

// Returns the slots that differ from the loaded ones, if any. null takes a slot out of the sale.
function changedSlots(before = {}) {
  const wanted = parseSlots(slots.value);
  const changed = Object.entries(wanted).filter(([id, units]) => before[id] !== units);
  const removed = Object.keys(before).filter((id) => !Object.hasOwn(wanted, id));
  if (removed.length && !slots.value.trim()) throw new Mistake("Name the slots that stay on sale.");
  if (changed.length || removed.length) return Object.fromEntries([...changed, ...removed.map((id) => [id, null])]);
}

function checked(field, parse) {
  try {
    return parse();
  } catch (error) {
    if (!(error instanceof Mistake)) throw error;
    field.setCustomValidity(error.message);
  }
}

// Returns the field's member of the request: undefined leaves the pool's value, and null removes it.
function memberOf(field, before, parse) {
  if (field.value === (before[field.name] ?? "")) return undefined;
  if (!field.value.trim()) return before[field.name] ? null : undefined;
  return checked(field, () => parse(field.value.trim()));
}

function fill(texts) {
  for (const field of FIELDS) field.value = texts[field.name] ?? "";
  loaded = {};
  form.oninput();
}

export async function edit(id) {
  const { status, body } = await readPool(id);
  if (status !== 200) return say(`Cannot load ${id}: ${body?.detail ?? "no node answers."}`, "error");
  const all = inOrder(body.slots);
  let shared = body.capacity;
  if (body.slots) shared = all.every((slot) => slot.capacity === all[0].capacity) ? all[0]?.capacity : undefined;
  fill({ pool: id, capacity: shared, slots: slotsText(all, shared), region: body.region, labels: labelsText(body.labels) });
  loaded = Object.fromEntries(FIELDS.map((field) => [field.name, field.value]));
  loaded.capacities = Object.fromEntries(all.map((slot) => [slot.id, slot.capacity]));
  capacity.focus();
}

form.oninput = () => {
  sent = null;
  for (const field of FIELDS) field.setCustomValidity("");
};

form.onsubmit = (event) => {
  event.preventDefault();
  const before = pool.value.trim() === loaded.pool ? loaded : {};
  const body = {
    pool_id: checked(pool, () => checkedId(pool.value.trim(), "a pool's id")),
    slots: checked(slots, () => changedSlots(before.capacities)),
    region: memberOf(region, before, String),
    labels: memberOf(labels, before, parseLabels),
  };
  if (!slots.value.trim()) body.capacity = memberOf(capacity, before, Number) ?? undefined;
  if (!form.reportValidity()) return;
  sent ??= body;
  let what = `save ${body.pool_id}`;
  if (body.slots) what += ` with ${count(Object.keys(body.slots).length, "slot")}`;
  if (body.capacity !== undefined) what += ` with a capacity of ${number(body.capacity)}`;
  start(what, "pools", sent);
};

$("example").onclick = () => {
  fill({ pool: "seaside-hotel", capacity: 12, slots: `${dateText(Date.now())} to ${dateText(Date.now() + 59 * DAY_MS)}`, region: "algarve" });
};

// The form is emptied, so that the next pool gets nothing of this one.
onReply.pools = (reply, body) => {
  if (body === sent) fill({});
  const named = Object.entries(reply.slots ?? {});
  let text = `${reply.pool_id} has a capacity of ${number(reply.capacity)}.`;
  if (body.slots) text = `Saved ${count(named.length, "slot")} of ${reply.pool_id}.`;
  const removed = Object.keys(body.slots ?? {}).filter((id) => body.slots[id] === null);
  if (removed.length) text += ` Took ${describeSlots(removed)} out of the sale.`;
  const warnings = [];
  const [name, overbooked] = [...named, ["It", reply]].find(([, each]) => each.reserved > each.capacity) ?? [];
  if (overbooked) warnings.push(`${name} has ${count(overbooked.reserved, "unit")} reserved, which is more than its capacity. The reservations stay.`);
  if (reply.closed) warnings.push("The pool is closed, so it is not listed and sells nothing.");
  say([text, ...warnings].join(" "), warnings.length ? "warning" : "ok");
};
