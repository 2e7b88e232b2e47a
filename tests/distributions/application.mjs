// An application that runs a job with the installed package. Its argument is a gateway's URL.
import assert from "node:assert/strict";
import { Client, complete, put } from "tremula-client";

const client = new Client({ endpoints: process.argv[2] });
const working = client.work("mail", {
  send: async (job) => complete("sent", [put(`sent/${job.json().to}`, "yes")]),
});
const job = await client.submit("mail", "send", { to: "ann" });
assert.equal(await job.wait(), "sent");
assert.equal((await client.get("sent/ann")).text(), "yes");
await client.close();
await working;
