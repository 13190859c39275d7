// The order of slots, and their ranges. The form, the panel and the messages agree on what "a to b" contains.

import { count, number } from "./drawing.js";

export const SLOTS_MAX = 1000;
export const DAY_MS = 86_400_000;
const NAMED_MAX = 10;
const DATED = /^(.*)(\d{4}-\d\d-\d\d)$/;
const NUMBERED = /^(.*?)(\d{1,9})$/;
const SORTABLE = /^\D*(\d+\D*|\d\d?:\d\d.*|\d{4}\D.*)$/;

export const byNumbers = new Intl.Collator("en", { numeric: true }).compare;
export const dateText = (ms) => new Date(ms).toISOString().slice(0, 10);
const isDate = (id) => !Number.isNaN(Date.parse(id)) && dateText(Date.parse(id)) === id;

// Sorting finds the order of time only among ids that differ in nothing but one number, hh:mm, or a date with its year
// first. Other ids, such as mon, 9am, aug-31 or 31.08.2030, keep the pool's order, or a range would take wrong slots.
export function inOrder(byId = {}) {
  const ids = Object.keys(byId);
  const shapes = new Set(ids.map((id) => id.replace(/\d+/g, "#")));
  if (shapes.size === 1 && ids.every((id) => SORTABLE.test(id))) ids.sort(byNumbers);
  return ids.map((id) => ({ id, ...byId[id] }));
}

// Returns the ids between two that differ only in a date or a number at their end, or null for other ids.
// It stops beyond a pool's limit.
export function idsFrom(first, last) {
  const pattern = DATED.test(first) || DATED.test(last) ? DATED : NUMBERED;
  const [from, to] = [pattern.exec(first), pattern.exec(last)];
  if (!from || from[1] !== to?.[1]) return null;
  const series = (start, end, textOf) => Array.from({ length: Math.min(end - start, SLOTS_MAX) + 1 }, (_, index) => from[1] + textOf(start + index));
  if (pattern === NUMBERED) return series(Number(from[2]), Number(to[2]), (value) => String(value).padStart(from[2].length, "0"));
  if (!isDate(from[2]) || !isDate(to[2])) return null;
  return series(Date.parse(from[2]) / DAY_MS, Date.parse(to[2]) / DAY_MS, (day) => dateText(day * DAY_MS));
}

// Whether the ids count in ones, apart from holes. Times such as 0900 and 0905 do not, nor do the first days of weeks.
export const isCounted = (ids) => ids.toSorted(byNumbers).some((id, index, all) => index > 0 && idsFrom(all[index - 1], id)?.length <= 5);

export const describeSpan = (ids) => (ids.length > 3 ? `${count(ids.length, "slot")} from ${ids[0]} to ${ids.at(-1)}` : ids.join(", "));

// Only slots without a gap are named by their ends.
export function describeSlots(ids) {
  if (idsFrom(ids[0], ids.at(-1))?.join() === ids.join()) return describeSpan(ids);
  const named = ids.slice(0, NAMED_MAX).join(", ");
  return ids.length > NAMED_MAX ? `${named} and ${number(ids.length - NAMED_MAX)} more` : named;
}
