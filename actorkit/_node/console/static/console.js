// The console works without this script. It adds live refresh, the version slider and the theme switch.
"use strict";

const REFRESH_MS = 5000;
const REFRESH_MAX_MS = 20000;
const PAUSE_FACTOR = 50; // a slow page, such as that of a very long run, is refreshed less often
const ANSWER_MS = 30000;
const root = document.documentElement;
const byId = (id) => document.getElementById(id);

function storedTheme(theme) {
  try {
    if (theme) localStorage.setItem("actorkit-theme", theme);
    return localStorage.getItem("actorkit-theme");
  } catch {
    return null; // the browser blocks storage
  }
}

// This runs before the first paint, so a dark page never flashes.
if (storedTheme()) root.dataset.theme = storedTheme();

// Fetches a page of the console. On failure it shows a banner and returns null.
async function load(url) {
  let problem = "The console does not answer. This page may be out of date.";
  try {
    const response = await fetch(url, { signal: AbortSignal.timeout(ANSWER_MS) });
    const loaded = new DOMParser().parseFromString(await response.text(), "text/html");
    if (response.ok && !response.redirected) {
      byId("offline").textContent = "";
      return loaded;
    }
    const title = loaded.querySelector("main h1")?.textContent ?? `Status ${response.status}`;
    problem = `This page is out of date. Reload it. (${title})`;
  } catch {
    // The banner reports it.
  }
  if (byId("offline").textContent !== problem) byId("offline").textContent = problem;
  return null;
}

// Identifies a <details> element across versions of a page.
function keyOf(details) {
  const summary = details.querySelector("summary");
  const outer = details.parentElement.closest("details");
  return `${outer ? keyOf(outer) : ""}/${(summary.querySelector(".key") ?? summary).textContent}`;
}

const chosen = new Map(); // what the reader has opened or closed

// Replaces an element with its counterpart in a loaded page. Keeps focus, scrolling and open branches.
function swap(id, loaded) {
  const [old, fresh] = [byId(id), loaded.getElementById(id)];
  if (!old || !fresh) return;
  const focusable = "a, button, input, summary, [tabindex]";
  const identity = (element) => element.getAttribute("href") ?? element.ariaLabel ?? element.textContent;
  const focused = old.contains(document.activeElement) ? identity(document.activeElement) : null;
  const scrolled = [...old.querySelectorAll(".scroll")].map((each) => each.scrollLeft);
  for (const details of fresh.querySelectorAll("details")) details.open = chosen.get(keyOf(details)) ?? details.open;
  old.replaceWith(fresh);
  fresh.querySelectorAll(".scroll").forEach((each, place) => (each.scrollLeft = scrolled[place] ?? 0));
  if (focused !== null) {
    const same = [...fresh.querySelectorAll(focusable)].find((each) => identity(each) === focused);
    (same ?? byId("main")).focus({ preventScroll: true });
  }
}

function refreshLive(button) {
  button.hidden = false;
  button.addEventListener("click", () => (button.ariaPressed = String(button.ariaPressed !== "true")));
  // A refresh would drop a text selection, or move a button from under the pointer.
  const isWanted = () =>
    button.ariaPressed === "true" &&
    !document.hidden &&
    getSelection().isCollapsed &&
    !document.querySelector("[data-live] :is(a, button):active");
  async function refresh() {
    const begun = performance.now();
    const loaded = isWanted() ? await load(location.href) : null;
    const pause = loaded ? (performance.now() - begun) * PAUSE_FACTOR : 0;
    if (loaded && isWanted()) {
      for (const part of document.querySelectorAll("[data-live]")) swap(part.id, loaded);
      setUpSelection();
    }
    setTimeout(refresh, Math.min(Math.max(pause, REFRESH_MS), REFRESH_MAX_MS));
  }
  setTimeout(refresh, REFRESH_MS);
}

// While the slider moves, only the state is loaded, one request at a time. The events follow when it is released.
function travel(slider) {
  let wanted = null;
  let isLoading = false;
  async function show(url, parts) {
    wanted = { url, parts };
    if (isLoading) return;
    isLoading = true;
    byId("main").ariaBusy = "true";
    while (wanted) {
      const next = wanted;
      wanted = null;
      const isWhole = next.parts.includes("events");
      const loaded = await load(isWhole ? next.url : `${next.url}&part=state`);
      if (!loaded) continue;
      for (const id of next.parts) swap(id, loaded);
      if (isWhole && !wanted) {
        history.replaceState(null, "", next.url);
        slider.max = loaded.getElementById("version").max;
        slider.value = byId("state").dataset.version;
        swap("version-label", loaded);
      }
    }
    byId("main").ariaBusy = "false";
    isLoading = false;
  }
  const url = () => `${slider.dataset.url}&version=${slider.value}`;
  slider.addEventListener("input", () => {
    byId("version-shown").textContent = Number(slider.value).toLocaleString("en");
    show(url(), ["state"]);
  });
  slider.addEventListener("change", () => show(url(), ["state", "events"]));
  document.addEventListener("click", (event) => {
    const link = event.target.closest("a[data-swap]");
    if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    show(link.href, ["state", "events"]).then(() => slider.scrollIntoView({ block: "nearest" }));
  });
}

// A browser restores checkboxes by position, and the list may have changed since. So the rows have autocomplete="off",
// and the history entry keeps the ticks by value. After Back, a row that the reader has not seen is not ticked.
const rowBoxes = (within) => [...within.querySelectorAll(".select input")];
const rowOf = (box) => `${box.form.id} ${box.form.elements.database?.value} ${box.value}`;

function keepTicks() {
  const ticks = rowBoxes(document).filter((box) => box.checked).map(rowOf);
  history.replaceState({ ...history.state, ticks }, "");
  if (byId("selected")) byId("selected").textContent = `${ticks.length.toLocaleString("en")} run${ticks.length === 1 ? "" : "s"}`;
}

function restoreTicks() {
  const ticks = history.state?.ticks && new Set(history.state.ticks);
  if (ticks) for (const box of rowBoxes(document)) box.checked = ticks.has(rowOf(box));
  keepTicks();
}

function setUpSelection() {
  for (const button of document.querySelectorAll("[data-select]")) button.hidden = false;
  if (rowBoxes(document).length) restoreTicks();
}

// A refresh would give the form a new idempotency key, so a second click would act again.
document.addEventListener("submit", () => byId("live")?.setAttribute("aria-pressed", "false"));

// Back leads to a form that looks unsent, and that has a new idempotency key.
document.addEventListener("submit", ({ target }) => {
  if (!byId("sent") || !byId("main").contains(target)) return;
  history.replaceState({ ...history.state, isSent: true, wasSentBefore: !byId("sent").hidden }, "");
});
// The history entry after a form is its answer. A browser without the Navigation API also warns of a rejected form.
addEventListener("pageshow", () => {
  if (document.querySelector("[data-rejected]")) window.navigation?.updateCurrentEntry({ state: "rejected" });
  if (!byId("sent")) return;
  const answer = window.navigation?.entries()[navigation.currentEntry.index + 1];
  const mayHaveActed = history.state?.isSent && answer?.getState() !== "rejected";
  byId("sent").hidden = !mayHaveActed && !history.state?.wasSentBefore;
});

document.addEventListener("DOMContentLoaded", () => {
  for (const button of document.querySelectorAll("#theme, [data-back]")) button.hidden = false;
  if (byId("live")) refreshLive(byId("live"));
  if (byId("version")) travel(byId("version"));
  // The notice of an action is not part of the address that people share.
  const address = new URL(location.href);
  if (address.searchParams.has("done")) {
    address.searchParams.delete("done");
    history.replaceState(null, "", address);
  }
  setUpSelection();
});

document.addEventListener("click", (event) => {
  const summary = event.target.closest("summary");
  if (summary) chosen.set(keyOf(summary.parentElement), !summary.parentElement.open);
  const button = event.target.closest("button");
  if (!button) return;
  if (button.id === "theme") {
    const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
    root.dataset.theme = isDark ? "light" : "dark";
    storedTheme(root.dataset.theme);
  }
  if ("back" in button.dataset) history.back();
  if (button.dataset.select) {
    for (const box of rowBoxes(button.form)) box.checked = button.dataset.select === "all";
    keepTicks();
  }
  if (button.dataset.confirm && !confirm(button.dataset.confirm)) event.preventDefault();
});

document.addEventListener("change", ({ target }) => {
  if (target.matches(".select input")) keepTicks();
  if (target.dataset.fills) byId(target.dataset.fills).value = target.selectedOptions[0].dataset.example;
});

document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.target.matches("input, textarea, select")) return;
  event.preventDefault();
  byId("search")?.focus();
});
