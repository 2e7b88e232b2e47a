// The workflow is in tests/typescript/shipping.py.
import assert from "node:assert/strict";
import { test } from "node:test";
import { GiveUp, complete, put } from "tremula-client";
import { connect, definite, withGrants } from "./support.mjs";

test("a Python workflow is started, signalled and awaited, and its children run here", async () => {
  const admin = connect();
  await using client = await withGrants(admin, "jobs.submit:orders", "jobs.read:orders");
  await using worker = await withGrants(admin, "jobs.work:labels", "keys.write:printed");
  void worker.work("labels", (job) => {
    if (job.json() === "torn") throw new GiveUp("no label for a torn parcel");
    if (job.json() === "huge") return "x".repeat(1 << 20);
    return complete({ label: job.json() }, [put("printed", "")]);
  });
  const [id, large] = ["../4 2?%", 2n ** 60n + 1n];
  const run = await client.startWorkflow("orders", "ship", ["a", large], { id });
  const again = await client.startWorkflow("orders", "ship", ["a", large], { id });
  assert.deepEqual([run.isNew, again.isNew, again.id], [true, false, run.id]);
  await (await client.findRun("orders", "ship", id)).signal("approve", "ann");
  assert.deepEqual(await run.wait(), [id, "ann", { label: "a" }, { label: large }]);
  assert.equal((await admin.get("printed"))?.version, 2);

  await assert.rejects(run.signal("approve"), definite("run_ended"));
  await assert.rejects(client.findRun("orders", "ship", "other"), definite("unknown_job"));
  const failing = await client.startWorkflow("orders", "ship", ["torn"]);
  await assert.rejects(failing.wait(), { code: "job_failed", message: /torn parcel/ });
  const huge = await client.startWorkflow("orders", "ship", ["huge"]);
  await assert.rejects(huge.wait(), { code: "job_failed", message: /cannot be stored/ });
});
