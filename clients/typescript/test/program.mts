// The client inside a program: its signals, values and errors.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { Readable } from "node:stream";
import { describe, test } from "node:test";
import { runInNewContext } from "node:vm";
import { GiveUp, stringifyJson } from "tremula-client";
import { connect, definite } from "./support.mjs";

describe("a server drains on SIGTERM and exits", { concurrency: true }, () => {
  for (const [queue, file, mode, status] of [
    ["by-the-signal", "server.mjs", "", [null, "SIGTERM"]],
    ["by-its-listener", "server.mjs", "listens", [0, null]],
    ["beside-signal-exit", "server.mjs", "signal-exit", [7, null]],
    ["as-a-bundle", "bundle.mjs", "", [null, "SIGTERM"]],
  ] as const) {
    test(queue, async () => {
      await using client = connect();
      const job = await client.submit(queue, "x");
      const child = spawn(process.execPath, [file, queue, mode], {
        env: { ...process.env, NODE_EXTRA_CA_CERTS: process.env.CA },
        stdio: ["ignore", "pipe", "inherit"],
        timeout: 120_000,
        killSignal: "SIGKILL",
      });
      child.stdout.once("data", () => child.kill());
      assert.deepEqual(await once(child, "exit"), status);
      assert.equal(await job.wait(), "drained");
    });
  }
});

test("a value that JSON would lose is refused", async () => {
  await using client = connect();
  class Money {
    #cents = 1;
    get cents() {
      return this.#cents;
    }
  }
  const lossy = [
    [new Blob(["x"]), new Response("x"), new ReadableStream(), Readable.from(["x"])],
    [Object.assign(new Error("x"), { code: 1 }), new DOMException("x"), new Date(NaN), /x/],
    [new Headers({ a: "b" }), new URLSearchParams("a=b"), new FormData(), new WeakMap()],
    [[1].values(), (function* () {})(), () => 1, Symbol(), Object(NaN), { then() {} }],
    [new Money(), new (class extends Money {})(), runInNewContext("new Map([[1, 2]])")],
    [{ bytes: Uint8Array.of(1) }, { bytes: new ArrayBuffer(1) }],
  ];
  for (const value of lossy.flat()) {
    await assert.rejects(client.put("lossy", value), definite("malformed"));
    await assert.rejects(client.publish("lossy", [value]), definite("malformed"));
    await assert.rejects(client.submit("lossy", "x", { field: value }), /"(field|bytes)" is /);
  }
});

test("other values are stored as by JSON.stringify", () => {
  class Order {
    id = 1;
    describe = () => "order";
  }
  const kept = [
    [new Order(), new (class {})(), Object.create(null), runInNewContext("({})"), Object("s")],
    [new Date(0), new URL("http://a"), Buffer.of(1), { absent: undefined }, [undefined]],
  ];
  assert.equal(stringifyJson(kept), JSON.stringify(kept));
});

test("a failure keeps its causes, but not their credentials", async () => {
  await using client = connect();
  const inner = new Error("refused", { cause: { status: 503, token: "secret" } });
  const cause = new AggregateError([inner], "all failed");
  const outer = new GiveUp(`outer ${"é".repeat(5000)}`, { cause });
  cause.cause = outer;
  void client.work("causes", () => Promise.reject(outer));
  const job = await client.submit("causes", "x");
  await assert.rejects(job.wait());
  const stored = stringifyJson(await job.info());
  assert.match(stored, /outer é.*Caused by: AggregateError: all failed.*refused.*status: 503/);
  assert.doesNotMatch(stored, /secret/);
});
