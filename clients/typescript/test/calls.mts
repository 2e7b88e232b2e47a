// The hook is in tests/typescript/loading.py.
import assert from "node:assert/strict";
import { test } from "node:test";
import type { DefiniteError } from "tremula-client";
import { connect, definite, withGrants } from "./support.mjs";

test("a hook is called with a narrow token, and every other outcome is definite", async () => {
  await using client = await withGrants(connect(), "topics.call:parcels.weighed");
  // The first call may have to wait until the hook's process has started.
  const once = { key: "van", idempotencyKey: "first", timeoutMs: 60_000 };
  assert.deepEqual(await client.call("load", 60, once), { total: 60 });
  assert.deepEqual(await client.call("load", 60, once), { total: 60 });
  await assert.rejects(client.call("load", 60, { key: "van" }), (error: DefiniteError) => {
    const { code, message, fields } = error;
    assert.deepEqual([code, message, fields.details], ["declined", "too heavy", { free: 40 }]);
    return true;
  });
  await assert.rejects(client.call("load", "much"), definite("invalid_payload"));
  await assert.rejects(client.call("load", 0, { timeoutMs: 50 }), definite("call_expired"));
  await assert.rejects(client.call("load", 1, { topic: "other" }), definite("forbidden"));
});
