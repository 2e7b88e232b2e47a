import assert from "node:assert/strict";
import { test } from "node:test";
import {
  Client,
  del,
  increment,
  parseJson,
  publish,
  put,
  stringifyJson,
  submit,
} from "tremula-client";
import { connect, definite, take, withGrants } from "./support.mjs";

const client = connect();
const BYTES = Buffer.from(Array.from({ length: 256 }, (_, byte) => byte));

test("JSON keeps large integers, and leaves strings and floats alone", () => {
  const value = [
    2n ** 53n + 1n,
    -(2n ** 70n),
    2 ** 53 - 1,
    1e20,
    0.1234567890123456,
    '\\"9007199254740993\\',
    "\n".repeat(1e6),
  ];
  assert.deepEqual(parseJson(stringifyJson(value)), value);
  assert.equal(stringifyJson({ id: 9007199254740993n }), '{"id":9007199254740993}');
  for (const lossy of [undefined, NaN, new Map()]) {
    assert.throws(() => stringifyJson(lossy), definite("malformed"));
  }
});

test("JSON of any depth keeps large integers", () => {
  const levels = 50_000;
  let value = parseJson<any>(`${'{"a":['.repeat(levels)}9007199254740993${"]}".repeat(levels)}`);
  for (let level = 0; level < levels; level++) value = value.a[0];
  assert.equal(value, 9007199254740993n);
});

test("keys and values keep every character and byte", async () => {
  for (const key of ["..", ".", "/", "a//b/../c", "%", "%2F", "?a=b&c#d", "+ ", "ü😀", "a\n\\"]) {
    const revision = await client.put(key, BYTES.subarray(1));
    const entry = await client.get(key);
    assert.deepEqual(
      [entry?.key, entry?.revision, entry?.bytes],
      [key, revision, BYTES.subarray(1)],
    );
    assert.equal(await client.delete(key), true);
    assert.equal(await client.get(key), null);
  }
  for (const text of ["", "\ufeffa\0"]) {
    await client.put("text", text);
    assert.equal((await client.get("text"))?.text(), text);
  }
});

test("increments return exact sums", async () => {
  assert.equal(await client.increment("count"), 1n);
  assert.equal(await client.increment("count", 2n ** 60n), 2n ** 60n + 1n);
  const { results } = await client.txn({ then: [increment("count", -2)] });
  assert.deepEqual(results, [2n ** 60n - 1n]);
  await assert.rejects(client.increment("count", 2n ** 63n - 1n), definite("invalid_counter"));
  await assert.rejects(client.increment("count", 0.5), definite("malformed"));
});

test("a write can keep the TTL that an increment gave", async () => {
  await client.increment("window", 1, { ttlMs: 600_000 });
  await client.put("window", 5, { keepTtl: true });
  await client.txn({ then: [put("window", 6, { keepTtl: true })] });
  assert.ok((await client.get("window"))?.expiresMs);
});

test("revisions above 2^53 are exact in both directions", async () => {
  const old = await client.put("exact", 1);
  const revision = await client.put("exact", 2, { expectedRevision: old });
  assert.ok(old > 2n ** 53n);
  await assert.rejects(
    client.put("exact", 3, { expectedRevision: old }),
    definite("revision_mismatch"),
  );
  await assert.rejects(
    client.delete("exact", { expectedRevision: Number(revision) }),
    definite("malformed"),
  );
  await assert.rejects(
    client.txn({ if: [{ key: "exact", revision: Number(revision) }] }),
    definite("malformed"),
  );
  assert.equal((await client.txn({ if: [{ key: "exact", revision: old }] })).succeeded, false);
  const { results } = await client.txn({
    if: [
      { key: "exact", revision },
      { key: "exact", value: 2 },
    ],
    then: [del("exact", { expectedRevision: revision }), publish("a.b", ""), submit("idle", "x")],
  });
  const first = results[0] as bigint;
  assert.deepEqual(results, [first, first + 1n, [first + 2n, true]]);
});

test("a burst of calls is queued, and a list has all pages", async () => {
  const keys = (call: number) => [0, 1, 2, 3].map((each) => put(`many/${call}/${each}`, ""));
  await Promise.all(Array.from({ length: 300 }, (_, call) => client.txn({ then: keys(call) })));
  assert.equal((await take(client.list("many/"))).length, 1200);
});

test("a watch needs only the grant for its prefix, and continues from a position", async () => {
  await using reader = await withGrants(client, "keys.read:w/");
  const changes = await reader.watch("w/");
  await client.txn({ then: [put("other", ""), put("w/a", BYTES)] });
  await client.delete("w/a");
  assert.deepEqual((await take(changes, 1))[0].bytes, BYTES);
  const [next] = await take(await reader.watch("w/", { after: changes.position }), 1);
  assert.deepEqual([next.key, next.isDelete], ["w/a", true]);
  await assert.rejects(reader.watch("other"), definite("forbidden"));
});

test("a subscription gets what is published, once per idempotency key", async () => {
  await using own = await withGrants(client, "topics.read:news.*", "topics.publish:news.*");
  const events = await own.subscribe("news.*");
  const options = { key: "k", headers: { trace_ID: "1" }, idempotencyKey: "news" };
  const revision = await own.publish("news.a", { id: 2n ** 60n }, options);
  assert.equal(await own.publish("news.a", { id: 2n ** 60n }, options), revision);
  await own.publish("news.b", "😀".repeat(100_000), { delayMs: 1 });
  const [a, b] = await take(events, 2);
  assert.deepEqual(
    [a.revision, a.key, a.headers, a.json()],
    [revision, "k", options.headers, { id: 2n ** 60n }],
  );
  assert.equal(b.text(), "😀".repeat(100_000));
});

test("a subscription ends by its signal, with its client, or at a gap in the log", async () => {
  const [own, stop] = [connect(), new AbortController()];
  const waiting = take(await own.subscribe("quiet", { signal: stop.signal }));
  const closing = take(await own.subscribe("quiet"));
  stop.abort();
  await assert.rejects(waiting, { name: "AbortError" });
  await assert.rejects(take(await own.watch("a", { after: 2 ** 40 })), definite("history_changed"));
  await own.close();
  assert.deepEqual(await closing, []);
  await assert.rejects(own.get("a"), definite("client_closed"));
});

test("bad input and credentials fail definitely", async () => {
  await assert.rejects(connect({ token: "wrong" }).put("a", ""), definite("unauthorized"));
  await assert.rejects(
    connect({ endpoints: process.env.TREMULA_API }).get("a"),
    definite("unauthorized"),
  );
  await assert.rejects(connect({ tls: {} }).put("a", ""), definite("tls"));
  await assert.rejects(client.put("a", Buffer.alloc(20e6)), definite("limit_exceeded"));
  await assert.rejects(client.put("\ud800", ""), definite("malformed"));
  await assert.rejects(client.put("a", "", { signal: AbortSignal.abort() }), {
    name: "AbortError",
  });
  // @ts-expect-error: a typo
  await assert.rejects(client.put("a", "", { ttl: 5 }), definite("malformed"));
  // @ts-expect-error: the generated types have no such priority
  await assert.rejects(client.submit("idle", "x", 1, { priority: "top" }), definite("malformed"));
  assert.throws(() => new Client({ endpoints: "localhost" }), definite("malformed"));
});

test("a typed time loses its suffix, and a string that looks like one keeps it", () => {
  const at = "2027-01-15T09:00:00+01:00";
  const text = `["${at}\\u005bEurope/Paris]","${at}[Europe/Paris]"]`;
  assert.deepEqual(parseJson(text), [at, `${at}[Europe/Paris]`]);
});
