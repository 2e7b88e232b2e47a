// The workflow is in tests/typescript/shipping.py.
import assert from "node:assert/strict";
import { test } from "node:test";
import { stringifyJson } from "tremula-client";
import { follow, subscribe } from "tremula-client/browser";
import { connect, take, until } from "./support.mjs";

const api = `${process.env.TREMULA_API}/api/v1`;

/** Stand in for a page's backend, and count its tickets. */
function backend(path: string, body: object) {
  const headers = { Authorization: `Bearer ${process.env.TREMULA_TOKEN}` };
  const request = { method: "POST", headers, body: JSON.stringify(body) };
  const options = {
    api,
    tickets: 0,
    ticket: () => (options.tickets++, fetch(api + path, request)),
  };
  return options;
}

test("a page renews its ticket, drops a failed start, and has a gap after retention", async () => {
  await using client = connect();
  const run = await client.startWorkflow("orders", "announce", null);
  const path = `/queues/orders/jobs/${run.id}/ticket`;
  const page = backend(path, { lifetime_ms: 300 });
  const following = take(follow(page));
  await until(() => page.tickets >= 2);
  await run.signal("go");
  const parts = [
    { step: "before", text: "before 2\n", values: [[2]] },
    { step: "after", text: "after 2\n", values: [[2]] },
  ];
  const end = { status: "waiting", state: "completed" };
  const whole = { text: "before 2\nafter 2\n", parts, hasGap: false, ...end };
  assert.deepEqual((await following).at(-1), whole);

  await (await client.submit("orders", "shorten_retention", null)).wait();
  const ticket = async () => new Response(stringifyJson(await run.createTicket()));
  const late = async () => (await take(follow({ api, ticket }))).at(-1);
  await until(async () => (await client.put("newest", "")) && (await late())?.parts.length === 0);
  assert.deepEqual(await late(), { text: "", parts: [], hasGap: true, ...end });
  const unknown = backend("/queues/orders/jobs/1/ticket", {});
  await assert.rejects(take(follow(unknown)), { name: "Refused", status: 404 });
});

test("a page subscribes to one key, until it aborts", async () => {
  await using client = connect();
  const after = await client.publish("rooms.said", "before", { key: "4" });
  const selection = { pattern: "rooms.*", key: "4" };
  const controller = new AbortController();
  const page = { ...backend("/tickets", selection), signal: controller.signal };
  const events = subscribe({ ...page, ...selection, after });
  await client.publish("rooms.said", "elsewhere", { key: "42" });
  const revision = await client.publish("rooms.said", "here", { key: "4" });
  const { value } = await events.next();
  assert.equal(typeof value === "object" && value.revision, revision);
  const waiting = events.next();
  controller.abort();
  await assert.rejects(waiting, { name: "AbortError" });
  const other = subscribe({ ...backend("/tickets", selection), ...selection, key: "42" });
  await assert.rejects(other.next(), { name: "Refused", status: 403 });
});

test("a page renews a ticket that has expired in an outage without a further backoff", async (t) => {
  const responses = [
    new Response('{"kind": "unreachable"}', { status: 503 }),
    new Response('{"kind": "unauthorized"}', { status: 401 }),
    new Response('{"event": {"revision": 2}}\n'),
  ];
  t.mock.method(globalThis, "fetch", async () => responses.shift()!);
  t.mock.method(Math, "random", () => 0);
  const timers = t.mock.method(globalThis, "setTimeout");
  const ticket = async () => new Response('{"ticket": "secret", "revision": 1}');
  const events = subscribe({ ticket, pattern: "rooms.*" });
  assert.deepEqual((await events.next()).value, { revision: 2n });
  await events.return();
  const delays = timers.mock.calls.map((call) => call.arguments[1]);
  assert.ok(delays.includes(125) && !delays.includes(250), `${delays}`);
});
