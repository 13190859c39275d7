// Fills carts through the first node, kills that node with requests in flight, and goes on through the second.
import createClient from "openapi-fetch";
import type { paths } from "./api.js";

declare const process: { argv: string[]; kill(pid: number, signal: string): void };

const [pid, ...addresses] = process.argv.slice(2);
const nodes = addresses.map((baseUrl) => createClient<paths>({ baseUrl, headers: { Authorization: "Bearer ann" } }));
const CARTS = 8;
const ITEMS = 20;
let answers = 0;
let lost = 0;

async function put(id: string, sku: string, key: string, node: number): Promise<number> {
  for (;;) {
    const answer = await nodes[node]
      .POST("/web-cart/{id}/put", {
        params: { path: { id }, header: { "Idempotency-Key": key } },
        body: { item: { sku, units: 1 } },
      })
      .catch(() => undefined);
    if (answer?.data !== undefined) return answer.data;
    if (answer && !answer.error?.retryable) throw new Error(answer.error?.detail);
    if (!answer) {
      node = 1;
      lost += 1;
    }
    await new Promise((resolve) => setTimeout(resolve, 20));
  }
}

async function fill(id: string): Promise<string[]> {
  const keys = Array.from({ length: ITEMS }, () => crypto.randomUUID());
  // The second pass repeats every request, as a client does that has lost the answer.
  for (const pass of [0, 1]) {
    for (const [number, key] of keys.entries()) {
      const node = pass === 0 && lost === 0 ? 0 : 1;
      const count = await put(id, `sku-${number}`, key, node);
      if (count !== number + 1) throw new Error(`Item ${number} of ${id} got the count ${count}.`);
      if (++answers === (CARTS * ITEMS) / 4) process.kill(Number(pid), "SIGKILL");
    }
  }
  const { data, error } = await nodes[1].POST("/web-cart/{id}/read", { params: { path: { id } }, body: {} });
  if (!data) throw new Error(error?.detail);
  return data.map((item) => item.sku);
}

// Never called. `tsc` fails unless each marked line has a type error.
export async function mistakes(): Promise<void> {
  const params = { path: { id: "c" } };
  const item = { sku: "tea", units: 1 };
  // @ts-expect-error: the units are a number
  await nodes[0].POST("/web-cart/{id}/put", { params, body: { item: { sku: "tea", units: "one" } } });
  // @ts-expect-error: the item is missing
  await nodes[0].POST("/web-cart/{id}/put", { params, body: {} });
  // @ts-expect-error: there is no such route
  await nodes[0].POST("/web-cart/{id}/steal", { params, body: {} });
  // @ts-expect-error: the answer is a number
  (await nodes[0].POST("/web-cart/{id}/put", { params, body: { item } })).data?.toUpperCase();
  // @ts-expect-error: a summary has no price
  (await nodes[0].GET("/web-cart/summary")).data?.entries[0].value.price;
}

const carts = await Promise.all(Array.from({ length: CARTS }, (_, number) => fill(`cart-${number}`)));
console.log(JSON.stringify({ carts, lost }));
