// Sends the visitor's commands, and keeps those without a result for a retry, also through a reload of the tab.

import { $, drawRows, say, set } from "./drawing.js";
import { isUndecided, randomId, storage, write } from "./nodes.js";
import { openPanel, subject } from "./panel.js";

let undecided = JSON.parse(storage.getItem("undecided") ?? "[]");
const sending = new Set(); // those of them that are on their way

// For each call, a function that applies its reply to the page, and tells the visitor. It also gets the command's body,
// and whether the panel still shows what it showed when the command was sent.
export const onReply = {};
// It emits `answered`, with the command's `body` and the `answer`.
export const commands = new EventTarget();

const describe = (command) => `The request to ${command.what} got no result, and may have taken effect.`;

function openRequest(command) {
  openPanel("request", "A request without a result", command);
  set($("request-text"), describe(command));
  $("retry").disabled = false;
}

function draw() {
  storage.setItem("undecided", JSON.stringify(undecided));
  drawRows($("undecided"), "undecided-row", undecided.filter((each) => !sending.has(each)), (each) => each.key, (find, command) => {
    set(find("span"), describe(command));
    find("button").ariaLabel = `Open the request to ${command.what}`;
    find("button").onclick = () => openRequest(command);
  });
}

// The button "Retry" repeats the command's key, so it cannot act twice.
async function send(command) {
  const { what, call, body, key } = command;
  const sentFrom = subject;
  say(`Trying to ${what}…`, "info");
  sending.add(command);
  draw();
  const answer = await write(call, body, key);
  sending.delete(command);
  if (!undecided.includes(command)) return; // The visitor has signed out.
  const isInPanel = subject !== null && subject === sentFrom;
  // A rejected token says nothing about the earlier attempts.
  if (isUndecided(answer) || [401, 403].includes(answer.status)) {
    if (isInPanel) openRequest(command);
    else say(`The request to ${what} got no result. You can safely retry it under "Your reservations".`, "warning");
  } else {
    undecided = undecided.filter((each) => each !== command);
    if (answer.status === 200) onReply[call](answer.body, body, isInPanel);
    else say(`Cannot ${what}: ${answer.body.detail}`, "error");
  }
  draw();
  commands.dispatchEvent(new CustomEvent("answered", { detail: { body, answer } }));
}

// An impatient visitor clicks again while the page still says "Trying to…".
// Two saves can differ in more than `what` says, and the form repeats one with the same body.
export function start(what, call, body) {
  if ([...sending].some((each) => (call === "pools" ? each.body === body : each.what === what))) return;
  const command = { what, call, body, key: randomId() };
  undecided.push(command);
  send(command);
}

export function forgetCommands() {
  undecided = [];
  draw();
}

$("retry").onclick = () => {
  $("retry").disabled = true;
  send(subject.request);
};
draw();
