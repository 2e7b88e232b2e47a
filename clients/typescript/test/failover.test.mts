// Against three nodes and two gateways. `PIDS` has the nodes and the first gateway.
import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync, readdirSync } from "node:fs";
import * as net from "node:net";
import { test } from "node:test";
import { OutcomeUnknown, publish, put } from "tremula-client";
import { aborted, connect, definite, take, until } from "./support.mjs";

const [first, second] = process.env.TREMULA_API!.split(",");
const pids: Record<string, number> = JSON.parse(process.env.PIDS!);

/** Return whether all threads of a process have stopped. */
function isStopped(pid: number): boolean {
  return readdirSync(`/proc/${pid}/task`).every((thread) => {
    try {
      return readFileSync(`/proc/${pid}/task/${thread}/status`, "utf8").includes("State:\tT");
    } catch {
      return false; // The thread has just exited, so the list is outdated.
    }
  });
}

/** The first gateway then accepts connections, and never responds. */
async function pauseGateway(): Promise<Disposable> {
  process.kill(pids.gateway, "SIGSTOP");
  // The thread that serves requests continues until the main thread has received the signal.
  await until(() => isStopped(pids.gateway));
  return { [Symbol.dispose]: () => void process.kill(pids.gateway, "SIGCONT") };
}

test("a busy client replaces its connection, which resolves the name again", async (t) => {
  let connections = 0;
  const proxy = net.createServer((caller) => {
    connections++;
    const gateway = net.connect(Number(new URL(first).port), "127.0.0.1");
    for (const each of [caller, gateway]) each.unref().on("error", () => {});
    caller.pipe(gateway).pipe(caller);
  });
  await once(proxy.listen(0, "127.0.0.1").unref(), "listening");
  const client = connect({ endpoints: [`http://127.0.0.1:${(proxy.address() as net.AddressInfo).port}`] });
  await client.get("busy");
  const before = connections;
  const now = performance.now.bind(performance);
  t.mock.method(performance, "now", () => now() + 60_000);
  for (let count = 0; count < 4; count++) await client.get("busy");
  assert.equal(connections, before + 1);
});

test("a write whose response is lost applies once", async () => {
  const proxy = net.createServer(async (caller) => {
    const [start] = await once(caller, "data");
    // If its probe waited for a slow gateway, the client would skip this endpoint.
    if (start.includes("/livez")) return void caller.destroy();
    const gateway = net.connect(Number(new URL(first).port), "127.0.0.1");
    gateway.write(start);
    caller.pipe(gateway).once("data", () => [caller, gateway].forEach((each) => each.destroy()));
  });
  await once(proxy.listen(0, "127.0.0.1").unref(), "listening");
  const lossy = `http://127.0.0.1:${(proxy.address() as net.AddressInfo).port}`;
  const client = connect({ endpoints: [lossy, second] });
  await client.put("once", "", { expectedRevision: 0 });
  assert.equal((await client.get("once"))?.version, 1);
  // A route without idempotency keys is not repeated.
  const unsafe = connect({ endpoints: [lossy, second] }).request("POST /locks/{name}", {
    path: { name: "x" },
  });
  await assert.rejects(unsafe, { name: "OutcomeUnknown", idempotencyKey: undefined });
  proxy.close();
  await assert.rejects(connect({ endpoints: lossy, requestTimeoutMs: 1000 }).put("never", ""), {
    name: "DefiniteError",
  });
});

test("without a response, a write is unknown, a read fails, and a lease is lost", async () => {
  const lease = await connect({ endpoints: first }).lease({ ttlMs: 1000 });
  const hasty = connect({ endpoints: first, requestTimeoutMs: 1000 });
  let error;
  {
    using _ = await pauseGateway();
    error = await hasty.put("unknown", "").catch((thrown) => thrown);
    await assert.rejects(hasty.get("unknown"), definite("timeout"));
    await aborted(lease.signal);
  }
  assert.ok(error instanceof OutcomeUnknown);
  await connect().put("unknown", "", { idempotencyKey: error.idempotencyKey });
  assert.equal((await connect().get("unknown"))?.version, 1);
});

test("the first call passes silent gateways, even if it cannot be repeated", async () => {
  using _ = await pauseGateway();
  const client = connect({ endpoints: [first, first, second], attemptTimeoutMs: 3_600_000 });
  await client.request("POST /locks/{name}", { path: { name: "first" } });
});

test("a consumer is warned of events that retention has deleted", async () => {
  const warnings: string[] = [];
  await using client = connect({ onWarning: (text) => warnings.push(text) });
  const path = { group: "lossy" };
  const body = { pattern: "lossy", mode: "competing", protected: false } as const;
  await client.request("PUT /groups/{group}", { path, body });
  // A retention rule keeps one event of this topic.
  for (const payload of "abc") await client.publish("lossy", payload);
  await until(async () => Number((await client.request("GET /groups/{group}", { path })).lost) > 1);
  void client.consume("lossy", () => {});
  await until(async () => warnings.includes('group "lossy" has lost 2 events so far'));
});

test("nothing is lost or repeated when the leader dies and a gateway is paused", async () => {
  await using client = connect({ attemptTimeoutMs: undefined }); // the client's default
  await client.defineQueue("q", { leaseMs: 5000, lossesMax: 10 });
  const lock = await client.lock("kept", { ttlMs: 30_000 });
  const waiter = client.lock("kept", { ttlMs: 30_000 });
  const [events, changes] = [
    take(await client.subscribe("done"), 61),
    take(await client.watch("job/"), 60),
  ];
  void client.work("q", (job) => [publish("done", job.id), put(`job/${job.id}`, "")], {
    concurrency: 4,
  });
  const submit = () => Promise.all(Array.from({ length: 20 }, () => client.submit("q", "x")));

  const jobs = await submit();
  let leader: string | null = null;
  await until(async () => (leader = (await client.request("GET /status", {})).leader));
  const submitting = submit();
  process.kill(pids[leader!], "SIGKILL");
  jobs.push(...(await submitting));
  using _ = await pauseGateway();
  jobs.push(...(await submit()));

  await Promise.all(jobs.map((job) => job.wait()));
  await client.publish("done", "end");
  const ids = jobs.map((job) => String(job.id)).sort();
  assert.deepEqual((await events).map((event) => event.text()).sort(), [...ids, "end"]);
  assert.deepEqual((await changes).map((event) => event.key!.slice(4)).sort(), ids);
  await lock.release();
  assert.ok((await waiter).token > lock.token);
});

test("writes continue when the caller has used up its idempotency keys", async () => {
  let [writes, warnings] = [0, 0];
  const client = connect({ endpoints: second, onWarning: () => warnings++ });
  for (; !warnings; writes++) await client.put("counted", "");
  assert.equal((await client.get("counted"))?.version, writes);
  await assert.rejects(
    client.put("counted", "", { idempotencyKey: "mine" }),
    definite("idempotency_keys_full"),
  );
});
