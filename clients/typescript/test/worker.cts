// A CommonJS program whose job ends only after SIGTERM. It must then exit without `close`.
import { once } from "node:events";
import { Client } from "tremula-client";

void new Client().work("drain", async () => {
  const terminated = once(process, "SIGTERM");
  console.log("started");
  await terminated;
  return "drained";
});
