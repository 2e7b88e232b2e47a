// A server with two workers, whose job ends only once they drain. It is also run as a bundle.
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { Client } from "tremula-client";

const [queue, mode] = process.argv.slice(2);
const server = createServer().listen(0, "127.0.0.1");
if (mode === "listens") process.once("SIGTERM", () => server.close());
if (mode === "signal-exit") {
  // Both versions listen, but act only if no other listener does. The status shows that cleanup has run.
  const load = createRequire(import.meta.url);
  load("signal-exit").onExit(() => process.exit(7));
  load("signal-exit-3")(() => {});
}
const client = new Client();
const idle = client.work(`${queue}-idle`, () => {});
await client.work(
  queue,
  async () => {
    console.log("started");
    await idle;
    return "drained";
  },
  { graceMs: 60_000 },
);
