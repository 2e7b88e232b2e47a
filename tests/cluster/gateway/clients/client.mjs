// Send the requests on standard input with Node's fetch. See ../test_clients.py.

import { text } from "node:stream/consumers";

for (const line of (await text(process.stdin)).split("\n")) {
  const [method, url, framing, encoded] = line.split(" ");
  const bytes = Buffer.from(encoded, "base64");
  const body = { sized: bytes, streamed: new Blob([bytes]).stream() }[framing];
  const response = await fetch(url, { method, body, duplex: "half" });
  console.log(response.status, Buffer.from(await response.arrayBuffer()).toString("base64"));
}
