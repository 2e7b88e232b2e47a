import { readFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { Client, type ClientOptions } from "tremula-client";

/** Open a client for the cluster in the environment. */
export function connect(options: ClientOptions = {}): Client {
  const ca = process.env.CA && readFileSync(process.env.CA);
  // On a busy machine, a burst outlasts the default timeouts, and its retries add to the load.
  const timeouts = { requestTimeoutMs: 90_000, attemptTimeoutMs: 90_000 };
  return new Client({ tls: { ca }, onWarning() {}, ...timeouts, ...options });
}

export async function withGrants(admin: Client, ...grants: string[]): Promise<Client> {
  const body = { name: `t-${crypto.randomUUID()}`, grants };
  return connect({ token: (await admin.request("POST /tokens", { body })).token! });
}

export async function until(check: () => unknown): Promise<void> {
  const signal = AbortSignal.timeout(60_000);
  while (!(await check())) await setTimeout(50, null, { signal });
}

export const aborted = (signal: AbortSignal) => until(() => signal.aborted);

export const definite = (code: string) => ({ name: "DefiniteError", code });

export async function take<T>(items: AsyncIterable<T>, count = Infinity): Promise<T[]> {
  const found: T[] = [];
  for await (const item of items) if (found.push(item) === count) break;
  return found;
}
