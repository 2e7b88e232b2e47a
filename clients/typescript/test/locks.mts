import assert from "node:assert/strict";
import { test } from "node:test";
import { put } from "tremula-client";
import { aborted, connect, definite, withGrants } from "./support.mjs";

const client = connect();

test("a lease reports its revocation, and ends with its client", async () => {
  await using own = connect();
  const [revoked, lease] = [await own.lease({ ttlMs: 5000 }), await own.lease()];
  await own.put("leased", "", { lease });
  await client.request("DELETE /leases/{id}", { path: revoked });
  await aborted(revoked.signal);
  assert.equal(revoked.signal.reason.code, "lease_lost");
  assert.equal((await client.get("leased"))?.lease, lease.id);
  await own.close();
  assert.equal(await client.get("leased"), null);
});

test("holders exclude each other, with increasing tokens", async () => {
  await using own = await withGrants(client, "leases.use", "keys.write:../%?/");
  await client.put("token", 0);
  const hold = async () => {
    await using lock = await own.lock("../%?");
    const last = (await client.get("token"))!;
    assert.ok(lock.token > last.json<bigint>());
    await client.txn({
      if: [lock.fence],
      then: [put("token", lock.token, { expectedRevision: last.revision })],
    });
  };
  await Promise.all(Array.from({ length: 8 }, hold));
  assert.equal((await client.get("token"))?.version, 9);
});

test("a waiter that gives up does not take a slot of a semaphore", async () => {
  await using own = connect();
  const limit = 2;
  const [first] = [await own.lock("pair", { limit }), await own.lock("pair", { limit })];
  for (const timeoutMs of [0, 200]) {
    await assert.rejects(own.lock("pair", { limit, timeoutMs }), definite("lock_timeout"));
  }
  await assert.rejects(own.lock("pair", { limit, signal: AbortSignal.timeout(200) }), {
    name: "TimeoutError",
  });
  await first.release();
  assert.ok((await own.lock("pair", { limit })).token > first.token);
});

test("a broken lock aborts its signal and fails its fence", async () => {
  const lock = await client.lock("broken");
  await client.delete(`broken/${lock.lease.id}`);
  await aborted(lock.signal);
  assert.equal((await client.txn({ if: [lock.fence] })).succeeded, false);
  await assert.rejects(lock.release(), definite("lock_lost"));
});
