// The order of slots, and their ranges. The form, the panel and the messages agree on what "a to b" contains.

import { count, number } from "./drawing.js";

export const SLOTS_MAX = 1000;
export const DAY_MS = 86_400_000;
const NAMED_MAX = 10;
const SORTABLE = /^\D*(\d+\D*|\d\d?:\d\d.*|\d{4}\D.*)$/;

export const byNumbers = new Intl.Collator("en", { numeric: true }).compare;
export const dateText = (ms) => new Date(ms).toISOString().slice(0, 10);
const isDate = (id) => /^\d{4}-\d\d-\d\d$/.test(id) && !Number.isNaN(Date.parse(id)) && dateText(Date.parse(id)) === id;

// Sorting finds the order of time only among ids that differ in nothing but one number, hh:mm, or a date with its year
// first. Other ids, such as mon, 9am, aug-31 or 31.08.2030, keep the pool's order, or a range would take wrong slots.
export function inOrder(byId = {}) {
  const ids = Object.keys(byId);
  const shapes = new Set(ids.map((id) => id.replace(/\d+/g, "#")));
  if (shapes.size === 1 && ids.every((id) => SORTABLE.test(id))) ids.sort(byNumbers);
  return ids.map((id) => ({ id, ...byId[id] }));
}

// Returns the ids from one date or numbered id to another, or null for other ids. It stops beyond a pool's limit.
export function idsFrom(first, last, numbered = /^(\D*)(\d{1,9})$/) {
  const series = (from, to, idOf) => Array.from({ length: Math.min(to - from, SLOTS_MAX) + 1 }, (_, index) => idOf(from + index));
  if (isDate(first) && isDate(last)) return series(Date.parse(first) / DAY_MS, Date.parse(last) / DAY_MS, (day) => dateText(day * DAY_MS));
  const [from, to] = [numbered.exec(first), numbered.exec(last)];
  if (!from || from[1] !== to?.[1]) return null;
  return series(Number(from[2]), Number(to[2]), (value) => from[1] + String(value).padStart(from[2].length, "0"));
}

export const describeSpan = (ids) => (ids.length > 3 ? `${count(ids.length, "slot")} from ${ids[0]} to ${ids.at(-1)}` : ids.join(", "));

// Only slots without a gap are named by their ends.
export function describeSlots(ids) {
  if (idsFrom(ids[0], ids.at(-1))?.join() === ids.join()) return describeSpan(ids);
  const named = ids.slice(0, NAMED_MAX).join(", ");
  return ids.length > NAMED_MAX ? `${named} and ${number(ids.length - NAMED_MAX)} more` : named;
}
