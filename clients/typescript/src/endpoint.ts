/**
 * Single HTTP exchanges with one gateway. This uses `node:http`, because `fetch` normalizes paths,
 * takes no CA, and does not say whether a failed request was sent.
 */

import * as http from "node:http";
import * as https from "node:https";
import { finished } from "node:stream/promises";
import { DefiniteError, type ErrorFields, malformed } from "./errors.js";
import { parseJson, stringifyJson } from "./json.js";
import type { ClientOptions } from "./options.js";
import { onAbort } from "./tasks.js";
import { JSON_TYPE, exact, wellFormed } from "./values.js";

const PREFIX = "/api/v1";
/** Less than the time for which gateways and proxies keep an idle connection. */
const IDLE_MS = 15_000;
/** An older connection closes after its next request, so that a busy client follows a change in DNS. */
const REUSE_MS_MAX = 60_000;

export interface Request {
  method: string;
  target: string;
  headers: Record<string, string>;
  body?: Uint8Array;
}

const PROBE: Request = { method: "GET", target: "/livez", headers: {} };

interface Parts {
  path?: Record<string, unknown>;
  query?: Record<string, unknown>;
  headers?: Record<string, string>;
  body?: unknown;
}

/** Encode a request to a route such as `GET /leases/{id}`. */
export function encodeRequest(route: string, { path, query, headers, body }: Parts): Request {
  const [method = "", template = ""] = route.split(" ");
  const parameters = Object.entries(query ?? {})
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => `${encodeURIComponent(name)}=${encodeParameter(name, value)}`);
  const target = template.replace(/{(\w+)}/g, (_, name) => {
    if (path?.[name] === "") throw malformed(`${name} must not be empty`);
    return encodeParameter(name, path?.[name]);
  });
  const isJson = body !== undefined && !(body instanceof Uint8Array);
  return {
    method,
    target: parameters.length ? `${target}?${parameters.join("&")}` : target,
    headers: { accept: JSON_TYPE, ...(isJson && { "content-type": JSON_TYPE }), ...headers },
    // Bytes are copied, so that a retry sends the same ones even if the caller reuses its buffer.
    body: isJson ? Buffer.from(stringifyJson(body)) : body && Buffer.from(body),
  };
}

function encodeParameter(name: string, value: unknown): string {
  if (typeof value === "string") return encodeURIComponent(wellFormed(value));
  if (typeof value === "number" || typeof value === "bigint") return String(exact(value));
  if (typeof value === "boolean") return String(value);
  throw malformed(`${name} must be a string or an integer, got ${String(value)}`);
}

export class Endpoint {
  readonly origin: string;
  /** It has responded, and has not been silent since. */
  isResponsive = false;
  readonly #base: string;
  readonly #isTls: boolean;
  readonly #agent: http.Agent;
  readonly #openedAt = new WeakMap<object, number>();

  constructor(address: string, { tls, token, insecure }: ClientOptions) {
    const url = URL.canParse(address) ? new URL(address) : undefined;
    if (!url || !/^https?:$/.test(url.protocol) || url.username || url.password || url.search) {
      throw malformed("each endpoint must be the URL of a gateway, such as http://127.0.0.1:7473");
    }
    this.origin = url.origin;
    this.#base = url.pathname.replace(/(\/api\/v1)?\/*$/, "");
    this.#isTls = url.protocol === "https:";
    const isLocal = /^(localhost|127(\.\d+){3}|\[::1\])$/.test(url.hostname);
    if (token && !(this.#isTls || isLocal || insecure)) {
      throw malformed(
        `${this.origin} would get the token in plain text; use https, or set insecure`,
      );
    }
    const options = { ...tls, keepAlive: true, timeout: IDLE_MS } as https.AgentOptions;
    this.#agent = new (this.#isTls ? https : http).Agent(options);
  }

  /** Send a request, and return its response unread. Nothing is sent before `onConnected`. */
  send(
    request: Request,
    signal: AbortSignal,
    onConnected = () => {},
  ): Promise<http.IncomingMessage> {
    signal.throwIfAborted();
    const { method, target, body } = request;
    for (const [name, value] of Object.entries(request.headers)) {
      if (/[^ -~]/.test(value)) throw malformed(`the header ${name} must be printable ASCII`);
    }
    const headers = { ...request.headers, ...(body && { "content-length": body.length }) };
    const options = { method, path: this.#base + (request === PROBE ? "" : PREFIX) + target, headers, agent: this.#agent };
    return new Promise((resolve, reject) => {
      const outgoing = (this.#isTls ? https : http).request(this.origin, options, resolve);
      const unregister = onAbort(signal, () => outgoing.destroy());
      outgoing.on("close", unregister).on("error", reject);
      outgoing.on("socket", (socket) => {
        const openedAt = this.#openedAt.get(socket);
        if (openedAt === undefined) this.#openedAt.set(socket, performance.now());
        else if (performance.now() - openedAt >= REUSE_MS_MAX) outgoing.shouldKeepAlive = false;
        if (outgoing.reusedSocket) onConnected();
        else socket.once(this.#isTls ? "secureConnect" : "connect", onConnected);
      });
      outgoing.end(body);
    });
  }

  /** Wait for any response to a request that changes nothing. */
  async probe(signal: AbortSignal): Promise<void> {
    await finished((await this.send(PROBE, signal)).resume());
    this.isResponsive = true;
  }

  /** Describe a failure of the connection. */
  explain(error: unknown): DefiniteError {
    if (error instanceof DefiniteError) return error;
    const { code = "", message } = error as NodeJS.ErrnoException;
    const reason = code.startsWith("HPE_")
      ? "not HTTP; use a gateway's port, not a node's"
      : message;
    const text = `${this.origin}: ${reason?.trim() || code}`;
    return /CERT|SSL|TLS|SIGNATURE|EPROTO/.test(code)
      ? new DefiniteError("tls", `${text}; check the URL and the option tls`, {}, { cause: error })
      : new DefiniteError("unreachable", text, {}, { cause: error });
  }

  close(): void {
    this.#agent.destroy();
  }
}

/** Return the body of a successful response, or throw its error. */
export async function readResponse(response: http.IncomingMessage): Promise<unknown> {
  const chunks: Buffer[] = [];
  for await (const chunk of response) chunks.push(chunk);
  const body = Buffer.concat(chunks);
  const status = response.statusCode ?? 0;
  const type = response.headers["content-type"]?.split(";")[0];
  if (type === "application/problem+json") throw errorOf(parseJson(body.toString()));
  if (status < 300 && type === JSON_TYPE) return parseJson(body.toString());
  if (status < 300 && type === "application/octet-stream") return body;
  const detail = `got status ${status} without a response of the API; check the URL and any proxy`;
  const outcome = status >= 300 && status < 500 ? "did not happen" : "unknown";
  throw errorOf({ status, detail, outcome });
}

/** Return the error for a problem. `Transport` decides whether it stays definite. */
export function errorOf(fields: ErrorFields): DefiniteError {
  const code = fields.code ?? fields.kind ?? `http_${fields.status}`;
  return new DefiniteError(code, fields.detail ?? code, fields);
}
