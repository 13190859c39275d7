// The panel, which shows one pool, reservation or request. Only its buttons sell, confirm and release.
//
// Lists move under the pointer, so their buttons only open the panel. They stand at the right, and the panel's commands
// at the left. A sale is at the bottom, and the commands of its reservation are at the top. So a second click on the
// same spot never sends another command.

import { $, say, set } from "./drawing.js";

// What the panel shows, or null. Each opening has a new object, so a late reply can tell that the visitor has gone on.
export let subject = null;

export function openPanel(section, title, shown) {
  subject = { [section]: shown };
  set($("panel-title"), title);
  for (const each of $("panel").querySelectorAll(".part")) each.hidden = each.id !== section;
  say("");
  if (!$("panel").open) {
    $("panel").append($("message"));
    $("panel").showModal();
    history.pushState("panel", ""); // Back closes the panel.
  }
  $("panel-title").focus();
}

export function closePanel() {
  if (!$("panel").open || history.state !== "panel") return;
  history.replaceState(null, ""); // A second call must not leave the site.
  history.back();
}

window.onpopstate = () => {
  subject = null;
  $("panel").close();
  document.body.append($("message"));
};
$("close-panel").onclick = closePanel;
$("panel").oncancel = (event) => {
  event.preventDefault();
  closePanel();
};
