// The visitor's holds and reservations. The list follows the service, and survives a reload of the tab.

import { commands, onReply, start } from "./commands.js";
import { $, count, drawRows, number, say, set } from "./drawing.js";
import { randomId, read, storage } from "./nodes.js";
import { openPanel, subject } from "./panel.js";
import { describeSlots } from "./slot_ids.js";

const MOVES_AT_ONCE = 10;

let held = JSON.parse(storage.getItem("held") ?? "[]");
let clockOffsetS = 0; // holds count down by the service's clock, because the visitor's may be wrong
let checked = 0;

// A reading is always a little late, so the largest offset is the best, unless a clock has jumped.
export function setClock(serviceTimeS) {
  const offsetS = serviceTimeS - Date.now() / 1000;
  if (offsetS > clockOffsetS || offsetS < clockOffsetS - 1) clockOffsetS = offsetS;
}

const secondsUntil = (time) => Date.parse(time) / 1000 - Date.now() / 1000 - clockOffsetS;
const secondsLeft = (hold) => Math.max(0, Math.min(hold.hold_s, secondsUntil(hold.expires_at)));
const isOpenHold = (reservation) => Boolean(reservation.expires_at) && !reservation.outcome;
const withId = (id) => held.find((each) => each.reservation_id === id);

function describe({ quantity, pool_id, slots }) {
  const units = `${count(quantity, "unit")} of ${pool_id}`;
  return slots?.length ? `${units} (${describeSlots(slots)})` : units;
}

function drawState(find, reservation) {
  const { reservation_id, outcome } = reservation;
  set(find(".reference"), reservation_id);
  set(find(".badge"), outcome ?? "", `badge ${outcome === "confirmed" ? "ok" : "error"}`);
  find(".level").hidden = !isOpenHold(reservation);
  if (!isOpenHold(reservation)) return;
  find("progress").value = secondsLeft(reservation) / reservation.hold_s;
  set(find(".level span"), `${number(Math.ceil(secondsLeft(reservation)))} s left`);
}

function drawRow(find, reservation) {
  drawState(find, reservation);
  set(find(".id"), describe(reservation));
  find("button").ariaLabel = `Open ${describe(reservation)}`;
  find("button").onclick = () => openReservation(reservation);
}

// Buttons that no longer apply keep their places.
function drawPanel(reservation) {
  const { quantity, slots, outcome } = reservation;
  const where = slots?.length ? ` in ${count(slots.length, "slot")}: ${slots.join(", ")}` : "";
  drawState((selector) => $("reservation").querySelector(selector), reservation);
  set($("reserved"), count(quantity, "unit") + where);
  set($("release"), outcome === "expired" ? "Dismiss" : "Release");
  $("release").disabled = !held.includes(reservation);
  $("reservation").classList.toggle("settled", !isOpenHold(reservation));
}

function openReservation(reservation) {
  openPanel("reservation", reservation.pool_id, reservation);
  drawPanel(reservation);
}

export function drawReservations() {
  storage.setItem("held", JSON.stringify(held));
  // The dock grows upwards, so a new hold at its top moves no other.
  const open = held.filter(isOpenHold).reverse();
  drawRows($("open"), "held-row", open, (each) => each.reservation_id, drawRow);
  drawRows($("held"), "held-row", held.filter((each) => !isOpenHold(each)), (each) => each.reservation_id, drawRow);
  set($("holds-title"), `Your holds: ${number(open.length)} open`);
  $("holds").hidden = !open.length;
  if (subject?.reservation) drawPanel(subject.reservation);
}

// The panel may still show the reservation, with this outcome.
function forget(id, outcome) {
  if (withId(id)) withId(id).outcome = outcome;
  held = held.filter((each) => each.reservation_id !== id);
  drawReservations();
}

export function forgetReservations() {
  held = [];
  drawReservations();
}

// Adds the reservation in a look-up to the list, or updates it there.
// Only the service decides that a hold has expired: another client may have confirmed it at the last moment.
function keep(found) {
  const { reservation_id, pool_id, slots, expires_at } = found;
  if (!withId(reservation_id)) held.push({ reservation_id, pool_id });
  const reservation = withId(reservation_id);
  Object.assign(reservation, { quantity: found.held, slots });
  if (found.confirmed || (isOpenHold(reservation) && !expires_at)) reservation.outcome = "confirmed";
  if (expires_at && Date.parse(expires_at) !== Date.parse(reservation.expires_at)) {
    Object.assign(reservation, { expires_at, hold_s: Math.max(1, secondsUntil(expires_at)) });
  }
  drawReservations();
  return reservation;
}

// Returns the answer about the last id of a reservation that may have moved.
async function lookUp(id) {
  let answer;
  for (let left = MOVES_AT_ONCE; left > 0 && id; left--) {
    answer = await read(`rpc/reservations/${encodeURIComponent(id)}`);
    id = answer.body?.moved_to;
  }
  return answer;
}

// Another client may have changed, moved or released it, or the journal may have been replaced.
async function check(reservation) {
  const id = reservation.reservation_id;
  const { status, body } = await lookUp(id);
  if (!held.includes(reservation) || ![200, 404].includes(status)) return;
  if (body.moved_to) {
    reservation.reservation_id = body.moved_to; // The next check goes on from here.
  } else if (status === 404 || body.status === "released") {
    forget(id, "released");
  } else if (body.status === "expired") {
    if (reservation.outcome !== "expired") say(`Your hold on ${describe(reservation)} has expired.`, "warning");
    reservation.outcome = "expired";
    drawReservations();
  } else if (body.reservation_id === id && body.pool_id === reservation.pool_id) {
    keep(body);
  } else {
    forget(id, "moved");
    say(`Your reservation of ${describe(reservation)} has moved. It is now ${describe(keep(body))}.`, "warning");
  }
}

// Checks one reservation in turn, and overdue holds first.
export function checkNext() {
  let candidates = held.filter((each) => isOpenHold(each) && secondsLeft(each) === 0);
  if (!candidates.length) candidates = held.filter((each) => each.outcome !== "expired");
  checked += 1;
  if (candidates.length) check(candidates[checked % candidates.length]);
}

// The reservation's own id keeps a retry safe after the service has forgotten the key.
export function reserve(wanted) {
  start(`${wanted.hold_s ? "hold" : "reserve"} ${describe(wanted)}`, "reserve", { ...wanted, reservation_id: randomId() });
}

function change(verb, call, members) {
  const { reservation_id } = subject.reservation;
  start(`${verb} ${describe(subject.reservation)}, ${reservation_id}`, call, { reservation_id, ...members });
}

$("confirm").onclick = () => change("confirm", "confirm");
$("release").onclick = () => {
  const { reservation } = subject;
  if (reservation.outcome === "expired") return forget(reservation.reservation_id, "expired");
  // The visitor gives up a hold, and not the booking that another client may have made of it.
  change("release", "release", { only_unconfirmed: isOpenHold(reservation) });
};
$("extend").onsubmit = (event) => {
  event.preventDefault();
  const { valueAsNumber, max } = $("more-seconds");
  change("extend", "change", { hold_s: Math.min(Math.ceil(secondsLeft(subject.reservation)) + valueAsNumber, Number(max)) });
};

// The reply to a retry is the first one, so the time that is left comes from its end.
function sayTimeLeft(hold) {
  const left = Math.ceil(secondsLeft(hold));
  if (left > 0) say(`Holding ${describe(hold)} for ${count(left, "second")}.`, "ok");
  else say(`The time of your hold on ${describe(hold)} is already up.`, "warning");
}

onReply.reserve = (reply, { hold_s }, isInPanel) => {
  const reservation = { ...reply, hold_s };
  held = held.filter((each) => each.reservation_id !== reply.reservation_id && each.outcome !== "expired");
  held.push(reservation);
  if (isInPanel) openReservation(reservation);
  if (hold_s) sayTimeLeft(reservation);
  else say(`Reserved ${describe(reply)}, which leaves ${number(reply.remaining)}.`, "ok");
};

onReply.confirm = (reply) => say(`Confirmed ${describe(keep(reply))}.`, "ok");

onReply.change = (reply, { hold_s }) => {
  const hold = withId(reply.reservation_id) ?? reply;
  sayTimeLeft(Object.assign(hold, { expires_at: reply.expires_at, hold_s }));
};

onReply.release = (reply) => {
  const { reservation_id, released, moved_to } = reply;
  if (moved_to) return say(`Nothing was released, because the reservation has moved to ${moved_to}.`, "warning");
  if (reply.held > 0) return say("Nothing was released, because the hold has been confirmed.", "warning");
  const reservation = withId(reservation_id) ?? reply;
  forget(reservation_id, "released");
  if (released) say(`Released ${describe({ ...reservation, quantity: released })}, which leaves ${number(reply.remaining)}.`, "ok");
  else say(`${reservation_id} had already expired or been released.`, "warning");
};

commands.addEventListener("answered", ({ detail: { body } }) => {
  drawReservations();
  if (withId(body.reservation_id)) check(withId(body.reservation_id));
});

$("look-up").onsubmit = async (event) => {
  event.preventDefault();
  const id = event.target.elements.reservation.value.trim();
  const { status, body } = await lookUp(id);
  if (body?.moved_to) say(`${id} has moved many times. Look up ${body.moved_to}.`, "warning");
  else if (status === 400) say("A reservation's full id has the pool's id, ~ and a name, as in gpu-a100~job-7.", "error");
  else if (status === 404) say(`There is no reservation ${id}.`, "error");
  else if (status !== 200) say(`Cannot look up ${id}: ${body?.detail ?? "no node answers."}`, "error");
  else if (body.status !== "held") say(`The reservation ${body.reservation_id} of ${describe(body)} is ${body.status}.`, "warning");
  else say(`Found ${body.reservation_id}, with ${describe(keep(body))}.`, "ok");
};
