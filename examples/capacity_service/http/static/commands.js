// Sends the visitor's commands, and keeps those without a result for a retry, also through a reload of the tab.

import { $, drawRows, onCommand, say, set } from "./drawing.js";
import { isUndecided, randomId, storage, write } from "./nodes.js";

let undecided = JSON.parse(storage.getItem("undecided") ?? "[]");
const sending = new Set(); // those of them that are on their way

// For each call, a function that applies its reply to the page, and tells the visitor.
export const onReply = {};
// It emits `answered`, with the command's `body` and the `answer`.
export const commands = new EventTarget();

function draw() {
  storage.setItem("undecided", JSON.stringify(undecided));
  const hadFocus = $("undecided").contains(document.activeElement);
  drawRows($("undecided"), "undecided-row", undecided.filter((each) => !sending.has(each)), (each) => each.key, (find, command) => {
    set(find("span"), `The request to ${command.what} got no result, and may have taken effect.`);
    onCommand(find("button"), () => send(command));
  });
  if (hadFocus && !$("undecided").contains(document.activeElement)) $("held-title").focus({ preventScroll: true });
}

// The button "Retry" repeats the command's key, so it cannot act twice.
async function send(command) {
  const { what, call, body, key } = command;
  say(`Trying to ${what}…`, "info");
  sending.add(command);
  draw();
  const answer = await write(call, body, key);
  sending.delete(command);
  if (!undecided.includes(command)) return; // The visitor has signed out.
  // A rejected token says nothing about the earlier attempts.
  if (isUndecided(answer) || [401, 403].includes(answer.status)) {
    say(`The request to ${what} got no result. You can safely retry it under "Your reservations".`, "warning");
  } else {
    undecided = undecided.filter((each) => each !== command);
    if (answer.status === 200) onReply[call](answer.body, body);
    else say(`Cannot ${what}: ${answer.body.detail}`, "error");
  }
  draw();
  commands.dispatchEvent(new CustomEvent("answered", { detail: { body, answer } }));
}

// An impatient visitor clicks again while the page still says "Trying to…".
export function start(what, call, body) {
  if ([...sending].some((each) => each.what === what)) return;
  const command = { what, call, body, key: randomId() };
  undecided.push(command);
  send(command);
}

export function forgetCommands() {
  undecided = [];
  draw();
}

draw();
