// A worker for the jobs of a queue that needs nothing but HTTP: node worker.mjs mail
import { randomUUID } from "node:crypto";

const [queue] = process.argv.slice(2);
const api = process.env.TREMULA_API ?? "http://127.0.0.1:7473/api/v1";
const member = `node-${randomUUID()}`;
const token = process.env.TREMULA_TOKEN;
const headers = token ? { Authorization: `Bearer ${token}` } : {};

async function ask(path, fields) {
  const body = fields && JSON.stringify({ member, ...fields });
  const answer = await fetch(api + path, { method: "POST", headers, body });
  if (!answer.ok) throw new Error((await answer.json()).detail);
  return answer.json();
}
const settle = (receipt, verdict, more) => ask(`/queues/${queue}/settle`, { answers: [{ receipt, verdict, ...more }] });

// a fetch opens the session, which expires with its leases after ten minutes unless it is renewed
setInterval(() => ask(`/consumers/${member}/renew`).catch((error) => console.error(error.message)), 60_000);

async function send({ to, seconds = 0 }) {
  if (!to) throw new Error("nobody to send it to");
  await new Promise((done) => setTimeout(done, seconds * 1000)); // the work itself
  return { result: { to }, effects: [{ put: { key: `sent/${to}`, value: "yes" } }] };
}

for (;;) {
  try {
    for (const { receipt, data } of (await ask(`/queues/${queue}/fetch`, { wait: 30 })).events) {
      // a job that outlasts its lease (30 s by default) must extend it
      const extending = setInterval(() => settle(receipt, "extend").catch(console.error), 1000);
      await send(JSON.parse(data.payload))
        .then((done) => settle(receipt, "ack", done), (error) => settle(receipt, "nack", { error: error.message }))
        .finally(() => clearInterval(extending));
    }
  } catch (error) {
    console.error(error.message); // after an election or a gateway restart, unsettled jobs are redelivered
    await new Promise((done) => setTimeout(done, 1000));
  }
}
