// Draws the state that page.py serves, and sends the visitor's commands. All data is written as text, never as HTML.

import { isUndecided, learn, randomId, readOther, readState, sleep, urls, write } from "./nodes.js";

const POLL_MS = 500;
const SILENT_MS = 3000;
const BEHIND_S = 3;
const REMEMBERED_MS = 60_000;
const RATES = 60;

const $ = (id) => document.getElementById(id);
const number = (value) => value.toLocaleString("en");
const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

const nodes = new Map(); // by name, including those that have just gone
const rates = [];
let sample = null; // the totals from which the next rate is measured
let pages = [{ cursor: "", skipped: 0 }]; // the pages of pools up to the one that is shown
let nextPage = null;
let held = JSON.parse(sessionStorage.getItem("held") ?? "[]");
let answeredAt = Date.now();
let asked = 0;
let shown = 0;
let messageTimer;

// Writing the same text again would end a selection, and make a screen reader repeat it.
function set(element, text, className = element.className) {
  if (element.textContent !== text) element.textContent = text;
  element.className = className;
}

// Keeps the row of each key in place, so that the keyboard's focus survives an update.
function drawRows(list, template, items, keyOf, fill) {
  const keys = new Set(items.map(keyOf));
  for (const row of [...list.children]) if (!keys.has(row.key)) row.remove();
  items.forEach((item, index) => {
    const row = [...list.children].find((each) => each.key === keyOf(item)) ?? $(template).content.firstChild.cloneNode(true);
    row.key = keyOf(item);
    if (list.children[index] !== row) list.insertBefore(row, list.children[index] ?? null);
    fill((selector) => row.querySelector(selector), item, row);
  });
}

function colourOf(name) {
  const node = nodes.get(name);
  return ["up", "leaving"].includes(node?.status) ? `c${node.colour}` : "c0";
}

function drawLevel(find, pool) {
  set(find(".id"), pool.pool_id);
  find("progress").value = pool.remaining / (pool.capacity || 1);
  set(find(".level span"), `${number(pool.remaining)} of ${number(pool.capacity)}`);
}

function drawPools(state) {
  drawRows($("pools"), "pool-row", state.pools, ({ pool }) => pool.pool_id, (find, { pool, owner }, row) => {
    if (owner && row.owner && owner !== row.owner) row.moved = { from: row.owner, at: Date.now() };
    row.owner = owner ?? row.owner;
    drawLevel(find, pool);
    set(find("small"), Object.entries(pool.labels).map((pair) => pair.join("=")).join(", "));
    set(find(".swatch"), "", `swatch ${colourOf(owner)}`);
    set(find(".owner"), owner ?? "moving");
    set(find(".badge"), Date.now() - row.moved?.at < REMEMBERED_MS ? `moved from ${row.moved.from}` : "");
    find("button").ariaLabel = `Reserve ${pool.pool_id}`;
    find("button").onclick = () => reserve(pool.pool_id);
  });
  const { skipped } = pages.at(-1);
  const last = skipped + state.pools.length;
  const none = $("prefix").value ? "No pool's id starts with this text." : "There are no pools yet. Create one below, or start the replay.";
  nextPage = state.next && { cursor: state.next, skipped: last };
  $("table").hidden = !state.pools.length;
  set($("no-pools"), state.pools.length ? "" : none);
  set($("range"), state.pools.length ? `${number(skipped + 1)} to ${number(last)} of ${number(state.matching)}` : "");
  $("previous").ariaDisabled = pages.length === 1;
  $("next").ariaDisabled = !nextPage;
}

function noteAge(state) {
  if (nodes.has(state.node)) nodes.get(state.node).report = { age: state.age_s, at: Date.now() };
}

function describeAge({ report, status }) {
  if (status === "gone") return "";
  if (!report || Date.now() - report.at > Math.max(SILENT_MS, 2 * POLL_MS * nodes.size)) return "view lag not reported";
  if (report.age === null) return "view lag unknown";
  return `view lag ≤ ${number(Math.ceil(report.age * 1000))} ms`;
}

function drawNodes(state) {
  for (const node of nodes.values()) node.status = "gone";
  for (const node of state.nodes) nodes.set(node.name, { colour: (nodes.size % 6) + 1, ...nodes.get(node.name), ...node, listedAt: Date.now() });
  for (const node of nodes.values()) if (Date.now() - node.listedAt > REMEMBERED_MS) nodes.delete(node.name);
  noteAge(state);
  drawRows($("nodes"), "node-row", [...nodes.keys()].sort(), (name) => name, (find, name) => {
    const node = nodes.get(name);
    const owned = state.owners.filter((owner) => owner === name).length;
    set(find(".swatch"), "", `swatch c${node.colour}`);
    set(find("b"), name);
    set(find(".badge"), node.status, `badge ${{ up: "ok", gone: "error" }[node.status] ?? "warning"}`);
    set(find("small"), state.owners.length ? `owns ${owned} of ${state.owners.length}` : "");
    set(find(".age"), describeAge(node));
  });
  while ($("map").children.length > state.owners.length) $("map").lastChild.remove();
  while ($("map").children.length < state.owners.length) $("map").append(document.createElement("i"));
  state.owners.forEach((owner, index) => set($("map").children[index], "", colourOf(owner)));
  set($("mapped"), state.owners.length < state.totals.pools ? `The first ${state.owners.length} pools, by owner` : "One square for each pool");
  const operations = nodes.get(state.node)?.operations;
  $("console").hidden = !operations;
  $("console").href = `http://${operations}/console`;
  set($("replay"), `actorkit demo replay --url ${urls().sort().join(",")}`);
}

function drawTotals({ totals, incomplete }) {
  set($("total-pools"), number(totals.pools));
  set($("total-remaining"), number(totals.remaining));
  set($("total-capacity"), `of ${number(totals.capacity)}`);
  set($("total-events"), number(totals.events));
  if (incomplete) sample = null; // a view that is loading gains old events
  sample ??= totals;
  if (totals.time_s - sample.time_s >= 1) {
    rates.push(Math.max(0, (totals.events - sample.events) / (totals.time_s - sample.time_s)));
    rates.splice(0, rates.length - RATES);
    sample = totals;
  }
  const step = RATES / Math.max(1, rates.length - 1);
  set($("rate"), rates.length ? number(Math.round(rates.at(-1))) : "–");
  $("rates").setAttribute("points", rates.map((rate, index) => `${index * step},${1 - rate / Math.max(1, ...rates)}`).join(" "));
}

function drawHeld() {
  sessionStorage.setItem("held", JSON.stringify(held));
  drawRows($("held"), "held-row", held, (each) => each.reservation_id, (find, reservation) => {
    const what = `${count(reservation.quantity, "unit")} of ${reservation.pool_id}`;
    set(find(".id"), what);
    find("button").ariaLabel = `Release ${what}`;
    find("button").onclick = () => release(reservation.reservation_id);
  });
}

function drawConnection(text, tone, warning = "") {
  set($("connection"), text, `badge ${tone}`);
  set($("offline"), warning);
  $("data").classList.toggle("stale", warning !== "");
}

function drawDisconnected(reason) {
  const since = $("data").hidden ? "" : ` The numbers are from ${new Date(answeredAt).toLocaleTimeString()}.`;
  drawConnection("Disconnected", "error", `${reason}${since} The page keeps trying.`);
}

async function refresh() {
  const turn = ++asked;
  const { status, body } = await readState(new URLSearchParams({ prefix: $("prefix").value.trim(), cursor: pages.at(-1).cursor }));
  if (turn < shown) return;
  shown = turn;
  if (status === 400 && pages.length > 1) return showPages(pages.slice(0, 1));
  if (status !== 200 && status !== 401) return drawDisconnected(body?.detail ?? "No node answers.");
  answeredAt = Date.now();
  $("sign-in").hidden = status === 200;
  $("data").hidden = status !== 200;
  if (status === 401) {
    set($("sign-in-help"), sessionStorage.getItem("token") ? "The service does not accept this token." : "Enter a token from the service's --http-tokens file.");
    return drawConnection("Signed out", "warning");
  }
  learn(body);
  drawNodes(body);
  drawTotals(body);
  drawPools(body);
  drawRows($("latest"), "latest-row", body.latest, (pool) => pool.pool_id, drawLevel);
  if (body.incomplete) drawConnection(`Incomplete on ${body.node}`, "warning", `The numbers are incomplete. ${body.incomplete}`);
  else if (body.age_s === null || body.age_s > BEHIND_S) drawConnection(`Catching up on ${body.node}`, "warning");
  else drawConnection(`Live from ${body.node}`, "ok");
}

function showPages(wanted) {
  pages = wanted;
  nextPage = null;
  shown = asked + 1; // answers that are on their way belong to another page
  refresh();
}

function say(text, tone) {
  set($("message"), text, tone ?? "");
  clearTimeout(messageTimer);
  if (text && tone !== "info") messageTimer = setTimeout(say, 10_000, "");
}

// `done` takes the reply and returns the message. The button "Retry" repeats the key, so it cannot act twice.
async function send(what, call, body, done, key = randomId()) {
  say(`Trying to ${what}…`, "info");
  const answer = await write(call, body, key);
  if (isUndecided(answer)) {
    const row = $("undecided").appendChild($("undecided-row").content.firstChild.cloneNode(true));
    set(row.querySelector("span"), `The request to ${what} got no result, and may have taken effect.`);
    row.querySelector("button").onclick = () => {
      row.remove();
      $("held-title").focus();
      send(what, call, body, done, key);
    };
    say(`The request to ${what} got no result. You can safely retry it under "Your reservations".`, "warning");
  } else if (answer.status === 200) say(done(answer.body), "ok");
  else say(`Cannot ${what}: ${answer.body.detail}`, "error");
  refresh();
}

function reserve(id) {
  if (!$("units").reportValidity()) return;
  const quantity = $("units").valueAsNumber;
  send(`reserve ${count(quantity, "unit")} of ${id}`, "reserve", { pool_id: id, quantity }, (reservation) => {
    held.push(reservation);
    drawHeld();
    return `Reserved ${count(quantity, "unit")} of ${id}, which has ${number(reservation.remaining)} left.`;
  });
}

function release(id) {
  send("release the reservation", "release", { reservation_id: id }, (reply) => {
    if ($("held").contains(document.activeElement)) $("held-title").focus();
    held = held.filter((each) => each.reservation_id !== id);
    drawHeld();
    return `Released ${count(reply.released, "unit")} of ${reply.pool_id}, which has ${number(reply.remaining)} left.`;
  });
}

$("create").onsubmit = (event) => {
  event.preventDefault();
  const { pool, capacity, labels } = event.target.elements;
  const body = { pool_id: pool.value.trim(), capacity: capacity.valueAsNumber };
  const pairs = labels.value.split(",").map((pair) => pair.split(/=(.*)/, 2).map((part) => part.trim()));
  if (labels.value) body.labels = Object.fromEntries(pairs);
  send(`save ${body.pool_id}`, "pools", body, (reply) => {
    if (nextPage || pages.length > 1 || $("prefix").value) $("prefix").value = reply.pool_id;
    showPages(pages.slice(0, 1));
    return `${reply.pool_id} has a capacity of ${number(reply.capacity)}.`;
  });
};
$("sign-in").onsubmit = (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", event.target.elements.token.value.trim());
  event.target.reset();
  refresh();
};
document.onvisibilitychange = () => document.hidden || refresh();
$("prefix").oninput = () => showPages(pages.slice(0, 1));
$("previous").onclick = () => pages.length > 1 && showPages(pages.slice(0, -1));
$("next").onclick = () => nextPage && showPages([...pages, nextPage]);

// Nodes that hang take seconds each to time out, and the numbers must not look live meanwhile.
setInterval(() => {
  if (Date.now() - answeredAt > SILENT_MS && !$("offline").textContent) drawDisconnected("No node has answered lately.");
}, POLL_MS);

drawHeld();
for (;;) {
  if (!document.hidden) {
    await refresh();
    readOther().then(({ status, body }) => status === 200 && noteAge(body));
  }
  await sleep(POLL_MS);
}
