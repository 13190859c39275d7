// Stock Yjs clients type through a `kill -9`. Arguments: the document, the process id and URL of its node, another URL.
import * as Y from "yjs";
import { WebsocketProvider } from "y-websocket";

const [id, pid, doomed, survivor] = process.argv.slice(2);
const WORDS = 120;
const pause = () => new Promise((resolve) => setTimeout(resolve, 10));

async function until(condition) {
  while (!condition()) await pause();
}

function open(url) {
  const doc = new Y.Doc();
  // Without disableBc, the clients of one process would also reach each other directly.
  const provider = new WebsocketProvider(url, id, doc, { disableBc: true });
  // A load balancer would do this.
  provider.on("connection-close", () => (provider.serverUrl = survivor));
  return { provider, text: doc.getText("text") };
}

const has = (client, word) => client.text.toString().includes(word);

// Only this client's first node has seen its edit, and the client leaves before the crash.
const early = open(doomed);
const ann = open(doomed);
const bob = open(survivor);
early.text.insert(0, "early typo ");
early.text.delete(6, 5);
await until(() => has(ann, "early") && has(bob, "early"));
early.provider.destroy();

for (let number = 0; number < WORDS; number++) {
  ann.text.insert(0, `ann-${number}é `);
  bob.text.insert(bob.text.length, `bob-${number}🙂 `);
  if (number === 40) await until(() => has(bob, "ann-40é") && has(ann, "bob-40🙂"));
  if (number === 60) process.kill(Number(pid), "SIGKILL");
  if (number % 3 === 0) await pause();
}
await until(() => has(bob, `ann-${WORDS - 1}é`) && has(ann, `bob-${WORDS - 1}🙂`));

const late = open(survivor);
await until(() => late.provider.synced);
console.log(JSON.stringify([ann, bob, late].map((client) => client.text.toString())));
process.exit(0);
