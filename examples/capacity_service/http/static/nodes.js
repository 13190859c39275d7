// Calls the service, and turns to another node when one fails. page_access.py says how a node admits these calls.

const READ_TIMEOUT_MS = 2500;
const WRITE_TIMEOUT_MS = 7000;
const WRITE_ATTEMPTS = 12;
const RETRY_TOKENS_MAX = 30;

// The address bar may have a user name and password for a proxy, and fetch refuses such a URL.
const home = { url: new URL(".", location.origin + location.pathname).href };
let targets = [home];
let current = home;
let isDirect = false;
// A budget like actorkit's RetryBudget: a repeated write spends a token, and each answer earns a tenth of one.
let retryTokens = RETRY_TOKENS_MAX;

// A browser that blocks cookies blocks this storage too. The page then remembers nothing through a reload.
function openStorage() {
  try {
    sessionStorage.setItem("probe", "");
    return sessionStorage;
  } catch {
    const items = new Map();
    return { getItem: (name) => items.get(name), setItem: (name, text) => items.set(name, text) };
  }
}

export const storage = openStorage();
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
export const randomId = () => crypto.getRandomValues(new BigUint64Array(2)).reduce((id, part) => id + part.toString(36), "");
const hostOf = (node) => node.http.replace(/:\d+$/, "");
const portOf = (node) => Number(node.http.split(":").at(-1));

// Remembers the nodes on the page's machine. Behind a load balancer there are none, and the balancer fails over.
export function learn(state) {
  const source = state.nodes.find((node) => node.name === state.node);
  if (!source) return;
  isDirect ||= location.protocol === "http:" && location.port !== "" && portOf(source) === Number(location.port);
  const others = state.nodes.filter((node) => isDirect && hostOf(node) === hostOf(source) && portOf(node) !== Number(location.port));
  const target = (node) => targets.find((each) => each.pass === node.pass) ?? { ...node, url: `http://${location.hostname}:${portOf(node)}/` };
  targets = [home, ...others.map(target)];
}

export const currentUrl = () => current.url;
export const urls = () => targets.map((target) => target.url.slice(0, -1));

// Another program may have taken a dead node's port. The page's own address can be a load balancer, so any node may answer there.
async function fetchFromNode(target, path, init) {
  const pass = target.pass ? { [target.pass]: "1" } : {};
  const response = await fetch(target.url + path, { ...init, headers: { ...init.headers, ...pass }, cache: "no-store" });
  const node = response.headers.get("Served-By");
  if (!node || (target !== home && node !== target.served_by)) throw new Error("Another program has answered.");
  return response;
}

// Returns the status and the body. The status is 0 if no node of the service has answered.
async function request(target, path, timeoutMs, init = {}) {
  const token = storage.getItem("token");
  const headers = { ...init.headers };
  const signal = AbortSignal.timeout(timeoutMs);
  try {
    // Only a node may get the token. Without TLS, the page must first ask who has the port.
    if (token && location.protocol === "http:") await fetchFromNode(target, "page/logo.svg", { method: "HEAD", signal });
    if (token) headers.Authorization = `Bearer ${token}`;
    const response = await fetchFromNode(target, path, { ...init, headers, signal });
    if (!isUndecided(response)) retryTokens = Math.min(retryTokens + 0.1, RETRY_TOKENS_MAX);
    return { status: response.status, body: await response.json() };
  } catch {
    return { status: 0 };
  }
}

function passOver(target) {
  if (current === target) current = targets[(targets.indexOf(target) + 1) % targets.length];
}

// Returns the first useful answer, or the last failure.
export async function readState(query) {
  let answer;
  for (let left = targets.length; left > 0; left--) {
    const target = current;
    answer = await request(target, `page/state?${query}`, READ_TIMEOUT_MS);
    if ([200, 400, 401, 403].includes(answer.status)) break;
    passOver(target);
  }
  return answer;
}

// Asks one of the other nodes, in turn, for its own state.
let turn = 0;
export async function readOther() {
  const others = targets.filter((target) => target !== current);
  turn += 1;
  return others.length ? request(others[turn % others.length], "page/state", READ_TIMEOUT_MS) : { status: 0 };
}

export const read = (path) => request(current, path, READ_TIMEOUT_MS);
export const readPool = (id) => read(`rpc/pools/${encodeURIComponent(id)}`);

export const isUndecided = (answer) => answer.status === 0 || answer.status === 429 || answer.status >= 500;

// Every attempt has the same idempotency key, so the command takes effect once, whichever nodes receive it.
export async function write(call, body, key) {
  const init = { method: "POST", body: JSON.stringify(body), headers: { "Content-Type": "application/json", "Idempotency-Key": key } };
  for (let attempt = 1; ; attempt++) {
    const target = current;
    const answer = await request(target, `rpc/${call}`, WRITE_TIMEOUT_MS, init);
    if (!isUndecided(answer) || attempt === WRITE_ATTEMPTS) return answer;
    passOver(target);
    if (retryTokens < 1) return answer;
    retryTokens -= 1;
    let pauseMs = attempt * 70;
    if (answer.status === 429) pauseMs = 1000; // The service's Retry-After.
    await sleep(pauseMs * (1 + Math.random()));
  }
}
