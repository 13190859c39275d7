// The form that creates or changes a pool. It sends only what the visitor has entered for the pool in the field Id.

import { onReply, start } from "./commands.js";
import { $, count, number, say } from "./drawing.js";

const SLOTS_MAX = 1000;
const LABELS_MAX = 32;
const TEXT_MAX_CHARS = 256;
const CAPACITY_MAX = 1_000_000_000;
const DAY_MS = 86_400_000;

const form = $("create");
const { pool, capacity, slots, region, labels } = form.elements;
// A field's `origin` is "loaded" or "sent" while its text belongs to a pool, and null once the visitor has typed in it.
// `isStored` says that the pool has a value, which an empty field then removes.
const FIELDS = [capacity, slots, region, labels];

class Mistake extends Error {}

function checkedId(text, what) {
  if (/^[\w.:-]{1,128}$/.test(text) && !/^\.\.?$/.test(text)) return text;
  throw new Mistake(`"${text.slice(0, 40)}" cannot be ${what}. Use up to 128 letters, digits and . _ : - without spaces.`);
}

export const labelsText = (pairs) => Object.entries(pairs).map((pair) => pair.join("=")).join(", ");
const dateText = (ms) => new Date(ms).toISOString().slice(0, 10);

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

function series(first, last, textOf) {
  if (last < first) throw new Mistake("A range of slots must not end before it starts.");
  if (last - first >= SLOTS_MAX) throw new Mistake(`A pool has up to ${number(SLOTS_MAX)} slots.`);
  return Array.from({ length: last - first + 1 }, (_, index) => textOf(first + index));
}

// Returns the ids of "hall", "2030-08-01 to 2030-08-31" or "hour-01 to hour-24".
function expand(text) {
  const ends = text.split(/\s+to\s+/);
  if (ends.length !== 2) return [text];
  if (ends.every((end) => /^\d{4}-\d\d-\d\d$/.test(end))) {
    const wrong = ends.find((end) => Number.isNaN(Date.parse(end)) || dateText(Date.parse(end)) !== end);
    if (wrong) throw new Mistake(`There is no date ${wrong}.`);
    return series(Date.parse(ends[0]) / DAY_MS, Date.parse(ends[1]) / DAY_MS, (day) => dateText(day * DAY_MS));
  }
  const [first, last] = ends.map((end) => /^(.*?)(\d{1,9})$/.exec(end));
  if (!first || first[1] !== last?.[1]) throw new Mistake("Write a range as in 2030-08-01 to 2030-08-31, or hour-1 to hour-24.");
  return series(Number(first[2]), Number(last[2]), (value) => first[1] + String(value).padStart(first[2].length, "0"));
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

// Returns the field's member of the request: undefined leaves the pool's value, and null removes it.
function memberOf(field, parse) {
  const text = field.value.trim();
  if (field.origin === "loaded") return undefined;
  if (!text) return field.isStored ? null : undefined;
  try {
    return parse(text);
  } catch (error) {
    if (!(error instanceof Mistake)) throw error;
    field.setCustomValidity(error.message);
  }
}

function fill(id, texts, origin) {
  pool.value = id;
  for (const field of FIELDS) {
    field.value = texts[field.name] ?? "";
    field.origin = origin;
    field.isStored = origin === "loaded" && field.value !== "";
  }
  clearMistakes();
}

function clearMistakes() {
  for (const field of [pool, ...FIELDS]) field.setCustomValidity("");
}

export function edit(shown, hasSlots) {
  fill(shown.pool_id, { capacity: hasSlots ? "" : shown.capacity, region: shown.region, labels: labelsText(shown.labels) }, "loaded");
  (hasSlots ? slots : capacity).focus();
}

form.oninput = ({ target }) => {
  clearMistakes();
  target.origin = null;
  if (target !== pool) return;
  for (const field of FIELDS) {
    if (field.origin && field !== capacity) field.value = "";
    field.origin = null;
    field.isStored = false;
  }
};

form.onsubmit = (event) => {
  event.preventDefault();
  const body = {
    pool_id: memberOf(pool, (text) => checkedId(text, "a pool's id")),
    slots: memberOf(slots, parseSlots) ?? undefined,
    region: memberOf(region, String),
    labels: memberOf(labels, parseLabels),
  };
  if (!body.slots) body.capacity = memberOf(capacity, Number) ?? undefined;
  if (!form.reportValidity()) return;
  for (const field of FIELDS) {
    field.origin ??= "sent";
    field.isStored ||= field.value.trim() !== "";
  }
  let what = `save ${body.pool_id}`;
  if (body.slots) what += ` with ${count(Object.keys(body.slots).length, "slot")}`;
  if (body.capacity !== undefined) what += ` with a capacity of ${number(body.capacity)}`;
  start(what, "pools", body);
};

$("example").onclick = () => {
  fill("seaside-hotel", { capacity: 12, slots: `${dateText(Date.now())} to ${dateText(Date.now() + 59 * DAY_MS)}`, region: "algarve" }, null);
};

onReply.pools = (reply) => {
  const named = Object.entries(reply.slots ?? {});
  let text = `${reply.pool_id} has a capacity of ${number(reply.capacity)}.`;
  if (named.length) text = `Saved ${count(named.length, "slot")} of ${reply.pool_id}.`;
  const warnings = [];
  const [name, overbooked] = [...named, ["It", reply]].find(([, each]) => each.reserved > each.capacity) ?? [];
  if (overbooked) warnings.push(`${name} has ${count(overbooked.reserved, "unit")} reserved, which is more than its capacity. The reservations stay.`);
  if (reply.closed) warnings.push("The pool is closed, so it is not listed and sells nothing.");
  say([text, ...warnings].join(" "), warnings.length ? "warning" : "ok");
};
