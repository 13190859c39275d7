// Draws the state that page.py serves.

import { commands, forgetCommands } from "./commands.js";
import { $, drawRows, number, say, set } from "./drawing.js";
import { currentUrl, learn, read, readOther, readState, sleep, storage, urls } from "./nodes.js";
import { closePanel } from "./panel.js";
import { edit, labelsText } from "./pool_form.js";
import { checkNext, drawReservations, forgetReservations, setClock } from "./reservations.js";
import { followPools, openSale } from "./sale.js";

const POLL_MS = 500;
const SILENT_MS = 3000;
const BEHIND_S = 3;
const REMEMBERED_MS = 60_000;
const RATES = 60;
const TYPING_MS = 200;

const isLoopback = (host) => /^(127\.|localhost\b|\[::1\])/.test(host);

const nodes = new Map(); // by name, including those that have just gone
const rates = [];
let sample = null; // the totals from which the next rate is measured
let pages = [{ cursor: "", skipped: 0 }]; // the pages of pools up to the one that is shown
let nextPage = null;
let answeredAt = Date.now();
let visibleSince = Date.now();
let asked = 0;
let shown = 0;
let search = "";
let typingTimer;
let apiUrl = ""; // the last copy of the API's description

function colourOf(name) {
  const node = nodes.get(name);
  return ["up", "leaving"].includes(node?.status) ? `c${node.colour}` : "c0";
}

function drawLevel(find, pool) {
  set(find(".id"), pool.pool_id);
  find("progress").value = pool.remaining / (pool.capacity || 1);
  set(find(".level span"), `${number(pool.remaining)} of ${number(pool.capacity)}`);
}

// A pool's place may have another time zone than the visitor, so the times stay in UTC.
function describeDates({ starts_at, ends_at }) {
  const short = (time) => time.slice(0, 16).replace("T", " ");
  if (starts_at && ends_at) return `${short(starts_at)} to ${short(ends_at)} UTC`;
  if (starts_at) return `from ${short(starts_at)} UTC`;
  return ends_at ? `until ${short(ends_at)} UTC` : "";
}

function drawPools(state) {
  drawRows($("pools"), "pool-row", state.pools, ({ pool }) => pool.pool_id, (find, { pool, owner, has_slots }, row) => {
    if (owner && row.owner && owner !== row.owner) row.moved = { from: row.owner, at: Date.now() };
    row.owner = owner ?? row.owner;
    drawLevel(find, pool);
    set(find(".dates"), describeDates(pool));
    set(find("small.id"), [pool.region, labelsText(pool.labels)].filter(Boolean).join(" · "));
    find(".glance").hidden = !has_slots;
    set(find(".swatch"), "", `swatch ${colourOf(owner)}`);
    set(find(".owner"), owner ?? "moving");
    set(find(".badge"), Date.now() - row.moved?.at < REMEMBERED_MS ? `moved from ${row.moved.from}` : "");
    find(".edit").ariaLabel = `Edit ${pool.pool_id}`;
    find(".edit").onclick = () => edit(pool.pool_id);
    find(".choose").ariaLabel = `Choose ${pool.pool_id}`;
    find(".choose").onclick = () => openSale(pool.pool_id);
  });
  followPools(state.pools);
  const { skipped } = pages.at(-1);
  const last = skipped + state.pools.length;
  let none = "There are no pools yet. Create one below, or start the replay.";
  if (state.role) none = "There are no open pools.";
  if (search) none = "No open pool matches this search.";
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
  $("console").hidden = !operations || (isLoopback(operations) && !isLoopback(location.host));
  $("console").href = `http://${operations}/console`;
  const tokens = state.tokens_file ? ` --http-tokens ${state.tokens_file}` : "";
  set($("replay"), `${state.program} replay --url ${urls().sort().join(",")}${tokens}`);
  $("api").href = `${currentUrl()}openapi.json`;
}

// The style sheet makes the digits as large as their card allows.
function drawFigure(element, value) {
  set(element, number(value));
  element.style.setProperty("--chars", number(value).length);
}

function drawTotals({ totals, incomplete }) {
  drawFigure($("total-pools"), totals.pools);
  drawFigure($("total-remaining"), totals.remaining);
  set($("total-capacity"), `of ${number(totals.capacity)}`);
  drawFigure($("total-events"), totals.events);
  sample ??= totals;
  if (incomplete) sample = null; // a view that is loading gains old events
  else if (totals.time_s - sample.time_s >= 1) {
    rates.push(Math.max(0, (totals.events - sample.events) / (totals.time_s - sample.time_s)));
    rates.splice(0, rates.length - RATES);
    sample = totals;
  }
  const step = RATES / Math.max(1, rates.length - 1);
  set($("rate"), rates.length ? number(Math.round(rates.at(-1))) : "–");
  $("rates").setAttribute("points", rates.map((rate, index) => `${index * step},${1 - rate / Math.max(1, ...rates)}`).join(" "));
}

function drawConnection(text, tone, warning = "") {
  for (const badge of [$("connection"), $("panel-connection")]) set(badge, text, `badge ${tone}`);
  set($("offline"), warning);
  document.body.classList.toggle("stale", tone !== "ok");
}

function drawDisconnected(reason) {
  const since = $("data").hidden ? "" : ` The numbers are from ${new Date(answeredAt).toLocaleTimeString()}.`;
  drawConnection("Disconnected", "error", `${reason}${since} The page keeps trying.`);
}

function drawSignedIn(isSignedIn) {
  $("sign-in").hidden = isSignedIn;
  $("data").hidden = !isSignedIn;
  $("api").hidden = !isSignedIn;
  $("sign-out").hidden = !isSignedIn || !storage.getItem("token");
}

function drawSignedOut(reason) {
  const help = storage.getItem("token") ? "The service does not accept this token." : "Enter a token from the service's --http-tokens file.";
  set($("sign-in-help"), reason ?? help);
  closePanel();
  drawSignedIn(false);
  $("console").hidden = true;
  drawConnection("Signed out", "warning");
}

async function refresh() {
  const turn = ++asked;
  const query = { search, cursor: pages.at(-1).cursor };
  const { status, body } = await readState(new URLSearchParams(query));
  if (turn < shown) return;
  shown = turn;
  if (status === 400 && pages.length > 1) return showPages(pages.slice(0, 1));
  if (![200, 401, 403].includes(status)) return drawDisconnected(body?.detail ?? "No node answers.");
  answeredAt = Date.now();
  if (status === 401) return drawSignedOut();
  if (status === 403) return drawSignedOut(body.detail);
  if (!body.pools.length && pages.length > 1) return showPages(pages.slice(0, -1));
  drawSignedIn(true);
  document.body.dataset.role = body.role ?? ""; // The style sheet hides what this role may not do.
  learn(body);
  drawNodes(body);
  drawTotals(body);
  drawPools(body);
  setClock(body.totals.time_s);
  drawReservations();
  drawRows($("latest"), "latest-row", body.latest, (pool) => pool.pool_id, drawLevel);
  if (body.incomplete) drawConnection(`Incomplete on ${body.node}`, "warning", `The numbers are incomplete. ${body.incomplete}`);
  else if (body.age_s === null || body.age_s > BEHIND_S) drawConnection(`Catching up on ${body.node}`, "warning");
  else if (document.hidden) drawConnection("Paused", "");
  else drawConnection(`Live from ${body.node}`, "ok");
}

function showPages(wanted) {
  pages = wanted;
  nextPage = null;
  shown = asked + 1; // answers that are on their way belong to another page
  refresh();
}

// The header of a link cannot carry a token, so the page fetches the document and opens a copy.
$("api").onclick = async (event) => {
  if (!storage.getItem("token")) return;
  event.preventDefault();
  const tab = window.open();
  const { status, body } = await read("openapi.json");
  if (status !== 200) {
    tab?.close();
    return say(`Cannot open the API's description: ${body?.detail ?? "no node answers."}`, "error");
  }
  URL.revokeObjectURL(apiUrl);
  apiUrl = URL.createObjectURL(new Blob([JSON.stringify(body, null, 2)], { type: "application/json" }));
  (tab ?? window).location = apiUrl;
};
$("sign-out").onclick = () => {
  storage.setItem("token", "");
  forgetCommands();
  forgetReservations();
  say("");
  drawSignedOut();
  showPages(pages.slice(0, 1));
};
commands.addEventListener("answered", ({ detail: { body, answer } }) => {
  const hasSavedPool = answer.status === 200 && !body.reservation_id && !answer.body.closed;
  if (!hasSavedPool) return refresh();
  if (nextPage || pages.length > 1 || search) {
    search = body.pool_id;
    $("search").value = search;
  }
  showPages(pages.slice(0, 1));
});
$("sign-in").onsubmit = (event) => {
  event.preventDefault();
  storage.setItem("token", event.target.elements.token.value.trim());
  event.target.reset();
  refresh();
};
// A hidden tab asks no node, so its silence is no outage, and the events that it has missed are no rate.
document.onvisibilitychange = () => {
  if (document.hidden) return drawConnection("Paused", "");
  visibleSince = Date.now();
  sample = null;
  refresh();
};
// A search reads every pool, so it waits for a pause in the typing.
$("search").oninput = () => {
  clearTimeout(typingTimer);
  typingTimer = setTimeout(() => {
    search = $("search").value.trim();
    showPages(pages.slice(0, 1));
  }, TYPING_MS);
};
$("previous").onclick = () => pages.length > 1 && showPages(pages.slice(0, -1));
$("next").onclick = () => nextPage && showPages([...pages, nextPage]);

// Nodes that hang take seconds each to time out. Holds run on meanwhile, and the numbers must not look live.
setInterval(() => {
  if (!document.hidden) drawReservations();
  const isSilent = !document.hidden && Date.now() - Math.max(answeredAt, visibleSince) > SILENT_MS;
  if (isSilent && !$("offline").textContent) drawDisconnected("No node has answered lately.");
}, POLL_MS);

for (;;) {
  if (!document.hidden) {
    await refresh();
    readOther().then(({ status, body }) => status === 200 && noteAge(body));
    if (!$("data").hidden && document.body.dataset.role !== "read") checkNext();
  }
  await sleep(POLL_MS);
}
