import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { describe, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { GiveUp, Retry, Snooze, complete, put } from "tremula-client";
import { aborted, connect, definite, until, withGrants } from "./support.mjs";

const warnings: string[] = [];
const client = connect({ onWarning: (text) => warnings.push(text) });

describe("workers", { concurrency: true }, () => {
  test("a job takes a rate, a backoff, debouncing and an expiry", async () => {
    const options = { rate: "2/1m", backoffMax: "1s", debounce: "1ms", expires: "1ms" };
    const job = await client.submit("timed", "x", null, options);
    await assert.rejects(job.wait(), /Expired/);
    const { policy } = await job.info();
    assert.deepEqual([policy.rate_jobs, policy.backoff_max_ms].map(Number), [2, 1000]);
  });

  test("results and effects are committed, and a bad outcome fails only its job", async () => {
    await using worker = await withGrants(client, "jobs.work:mixed", "keys.write:done/");
    const bad = {
      forbidden: () => put("secret", ""),
      revision_mismatch: () => [put("done/x", "", { expectedRevision: 1 })],
      limit_exceeded: () => put("done/z", Buffer.alloc(5e6)),
      hopeless: () => Promise.reject(new GiveUp("hopeless \ud800")),
    };
    const failing = await Promise.all(Object.keys(bad).map((name) => client.submit("mixed", name)));
    const json = await client.submit("mixed", "json", { id: 2n ** 60n + 1n });
    const bytes = await client.submit("mixed", "bytes", Uint8Array.of(255));
    const large = await client.submit("mixed", "json", "x".repeat(70_000));
    const huge = await client.submit("mixed", "huge");
    const partly = await client.submit("mixed", "partly");
    const nested = await client.submit("mixed", "nested", null, { maxAttempts: 1 });
    const unknown = await client.submit("mixed", "toString", null, { maxAttempts: 1 });
    void worker.work(
      "mixed",
      {
        ...bad,
        nested: () => ({ effect: put("done/y", "") }),
        json: (job) => complete(job.json(), [put(`done/${job.id}`, job.id)]),
        huge: () => "x".repeat(1 << 20),
        bytes: (job) => job.bytes,
        partly: () => ({ sent: 2, error: new Error("x") }),
      },
      { concurrency: 10 },
    );
    assert.deepEqual(await json.wait(), { id: 2n ** 60n + 1n });
    assert.equal((await client.get(`done/${json.id}`))?.json(), json.id);
    assert.deepEqual(await bytes.wait(), Buffer.of(255));
    assert.deepEqual(await partly.wait(), { sent: 2, error: {} });
    await assert.rejects(unknown.wait(), /no handler for "toString"/);
    await assert.rejects(nested.wait(), /inside a value/);
    assert.equal(await large.wait(), "x".repeat(70_000));
    assert.equal(await huge.wait(), null);
    assert.ok(warnings.includes(`job ${huge.id} of queue "mixed" has no result`));
    assert.match((await huge.info()).log, /not kept.*1048576/);
    for (const job of failing) {
      const message = RegExp((await job.info()).name);
      await assert.rejects(job.wait(), { code: "job_failed", message });
    }
    await assert.rejects(
      worker.work("other", () => {}),
      definite("forbidden"),
    );
  });

  test("a failure and a timeout count as attempts, and a snooze does not", async () => {
    await using worker = await withGrants(client, "jobs.work:retried");
    const steps = [
      () => Promise.reject(new Snooze(-1)),
      () => Promise.reject(null),
      () => Promise.reject(new Retry(1, { cause: "busy" })),
      () => new Promise(() => {}),
    ];
    void worker.work("retried", (job) => steps.shift()?.() ?? job.attempt);
    await until(
      async () => (await client.request("GET /queues", { query: { search: "retried" } })).length,
    );
    const job = await client.submit("retried", "x", null, { backoffMs: [0], timeoutMs: 200 });
    assert.equal(await job.wait(), 4);
  });

  test("a job outlasts its lease and its session", async () => {
    await using worker = connect();
    await client.defineQueue("long", { leaseMs: 8000 }); // the session lasts 10 s longer
    void worker.work("long", (job) => setTimeout(19_000, job.attempt));
    const job = await client.submit("long", "x");
    assert.deepEqual([await job.wait(), (await job.info()).losses], [1, 0]);
  });

  test("a running job reports progress and notices its cancellation", async () => {
    await using worker = connect();
    let reason;
    void worker.work("cancel", async (job) => {
      await job.progress(50, "half");
      await aborted(job.signal);
      reason = job.signal.reason.code;
    });
    const job = await client.submit("cancel", "x");
    await until(async () => (await job.info()).progress === 50);
    assert.equal(await job.cancel(), true);
    await assert.rejects(job.wait(), /is cancelled/);
    assert.equal(reason, "cancelled");
  });

  test("a job that outlasts the grace period returns to the queue", async () => {
    const stop = new AbortController();
    const job = await client.submit("grace", "x");
    await client.work(
      "grace",
      ({ signal }) => {
        stop.abort();
        return aborted(signal);
      },
      { signal: stop.signal, graceMs: 0, concurrency: 2 },
    );
    const { state, attempt, losses } = await job.info();
    assert.deepEqual([state, attempt, losses], ["ready", 0, 0]);
    assert.equal((await client.request("GET /queues/{queue}", { path: job })).workers, 0);
  });

  test("a worker that loses its session stops its job and joins again", async () => {
    await using worker = connect();
    let first: AbortSignal | undefined;
    void worker.work("lost", (job) => (first ? first.reason.code : aborted((first = job.signal))));
    const job = await client.submit("lost", "x");
    await until(() => first);
    const { members } = await client.request("GET /groups/{group}", {
      path: { group: "job.lost" },
    });
    await client.request("DELETE /consumers/{member}", { path: members[0] });
    assert.equal(await job.wait(), "lease_lost");
  });

  test("a CommonJS worker drains on SIGTERM and exits", async () => {
    const job = await client.submit("drain", "x");
    const env = { ...process.env, NODE_EXTRA_CA_CERTS: process.env.CA };
    const child = spawn(process.execPath, ["worker.cjs"], {
      env,
      stdio: ["ignore", "pipe", "inherit"],
    });
    await once(child.stdout, "data");
    child.kill();
    assert.deepEqual(await once(child, "exit"), [0, null]);
    assert.equal(await job.wait(), "drained");
  });

  test("the members of an ordered group keep the order of a key through a retry", async () => {
    await using member = await withGrants(
      client,
      "groups.use:bills",
      "topics.read:bills.*",
      "keys.write:billed",
    );
    await member.createGroup("bills", "bills.*", { ordered: true, backoff: "0s" });
    for (const number of [1, 2, 3]) await client.publish("bills.due", number, { key: "ann" });
    const seen: number[] = [];
    for (const concurrency of [1, 4]) {
      void member.consume(
        "bills",
        (event) => {
          if (seen.push(event.json()) === 2) throw new Error("once");
          return put("billed", "");
        },
        { concurrency },
      );
    }
    await until(async () => (await client.get("billed"))?.version === 3);
    assert.deepEqual(seen, [1, 2, 2, 3]);
    await assert.rejects(
      client.consume("missing", () => {}),
      definite("unknown_group"),
    );
  });
});
