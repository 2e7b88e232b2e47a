// Live events. The page shares one WebSocket, which is open while a screen follows a pattern, and
// resumes after a reconnect. Browsers cannot set its headers, so the token is a second subprotocol.

import { BASE, reportUnauthorized, reportConnection } from "./api.js";
import { token } from "./token.js";

const BACKOFF_MS = [250, 500, 1_000, 2_000, 5_000];
const subscriptions = new Map(); // id -> subscription and its position
let socket = null;
let lastId = 0;
let failures = 0;

/**
 * Follow a pattern after a revision, or from now on. With `key`, only its events match. Return a
 * function that unsubscribes.
 * Calls listener.event(event), listener.state("live" | "waiting"), and listener.error(problem) at
 * a permanent failure.
 */
export function follow(pattern, after, listener, key) {
  const id = ++lastId;
  subscriptions.set(id, { pattern, key, after, listener });
  if (socket === null) connect();
  else if (socket.readyState === WebSocket.OPEN) subscribe(id);
  return () => {
    if (!subscriptions.delete(id) || socket === null) return;
    if (!subscriptions.size) socket.close();
    else if (socket.readyState === WebSocket.OPEN) send({ unsubscribe: id });
  };
}

function connect() {
  const address = new URL(`${BASE}/events/stream`, location.href);
  address.protocol = address.protocol.replace("http", "ws");
  const bearer = token();
  const webSocket = new WebSocket(address, bearer ? ["tremula", `bearer.${bearer}`] : []);
  socket = webSocket;
  webSocket.onopen = () => {
    for (const [id, { listener }] of subscriptions) {
      subscribe(id);
      listener.state("live");
    }
  };
  webSocket.onmessage = ({ data }) => onMessage(JSON.parse(data));
  webSocket.onclose = () => {
    socket = null;
    if (!subscriptions.size) return;
    for (const { listener } of subscriptions.values()) listener.state("waiting");
    const delay = BACKOFF_MS[Math.min(failures++, BACKOFF_MS.length - 1)];
    setTimeout(
      () => {
        if (subscriptions.size && socket === null) connect();
      },
      delay * (0.75 + Math.random() / 2),
    );
  };
}

function subscribe(id) {
  const { pattern, key, after } = subscriptions.get(id);
  send({ subscribe: { id, pattern, key, ...(after === undefined ? {} : { after }) } });
}

function send(message) {
  socket.send(JSON.stringify(message));
}

function onMessage({ id, event, bookmark, error }) {
  const subscription = subscriptions.get(id);
  if (subscription === undefined) return;
  if (error) {
    subscriptions.delete(id);
    if (!subscriptions.size) socket.close(); // a later subscription may use another token
    if (error.kind === "unauthorized") reportUnauthorized();
    else subscription.listener.error(error);
    return;
  }
  failures = 0;
  reportConnection(null);
  subscription.after = bookmark ?? event.revision;
  subscription.listener.state("live");
  if (event) subscription.listener.event(event);
}
