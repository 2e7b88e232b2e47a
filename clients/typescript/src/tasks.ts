/** Cancellation, timers and a concurrency limit. Times are those of `performance.now()`. */

import { setMaxListeners } from "node:events";

/** Node fires a longer timer at once. */
const TIMER_MS_MAX = 2 ** 31 - 1;

/** Call `listener` when the signal is aborted, or now. Return a function that unregisters it. */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (signal?.aborted) listener();
  else signal?.addEventListener("abort", listener, { once: true });
  return () => signal?.removeEventListener("abort", listener);
}

/** Call `callback` after any delay, even `Infinity`. Return a function that cancels it. */
export function after(delayMs: number, callback: () => void): () => void {
  const next = () => (cancel = after(delayMs - TIMER_MS_MAX, callback));
  const timer =
    delayMs > TIMER_MS_MAX
      ? setTimeout(next, TIMER_MS_MAX)
      : setTimeout(callback, Math.max(delayMs, 0));
  let cancel = () => clearTimeout(timer);
  return () => cancel();
}

/** An AbortController that follows other signals and a timer, until it is closed. */
export class Scope extends AbortController {
  readonly #unregister: Array<() => void>;
  #cancelTimer = () => {};

  constructor(...parents: Array<AbortSignal | undefined>) {
    super();
    setMaxListeners(0, this.signal, ...parents.filter((parent) => parent !== undefined));
    this.#unregister = parents.map((parent) => onAbort(parent, () => this.abort(parent?.reason)));
  }

  /** Abort after a delay, which replaces any earlier one. */
  abortAfter(delayMs: number, reason: () => unknown): this {
    this.#cancelTimer();
    this.#cancelTimer = after(delayMs, () => this.abort(reason()));
    return this;
  }

  cancelTimer(): void {
    this.#cancelTimer();
  }

  /** Stop following the other signals and the timer. */
  close(): void {
    this.#cancelTimer();
    for (const unregister of this.#unregister) unregister();
  }
}

/** Wait for a promise, or throw the signal's reason. */
export function abortable<T>(promise: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  let unregister: () => void;
  return new Promise<T>((resolve, reject) => {
    unregister = onAbort(signal, () => reject(signal?.reason));
    promise.then(resolve, reject);
  }).finally(() => unregister());
}

export function sleep(delayMs: number, signal?: AbortSignal): Promise<void> {
  let cancel: () => void;
  const elapsed = new Promise<void>((resolve) => (cancel = after(delayMs, resolve)));
  return abortable(elapsed, signal).finally(() => cancel());
}

/** Wait until all promises have settled, but no longer than the timeout. */
export function settledWithin(timeoutMs: number, promises: Iterable<unknown>): Promise<void> {
  return new Promise((resolve) => {
    const cancel = after(timeoutMs, resolve);
    void Promise.allSettled(promises).then(cancel).then(resolve);
  });
}

/** Runs a limited number of functions at once, in order of arrival. */
export class Limiter {
  readonly #waiting = new Set<() => void>();

  constructor(private free: number) {}

  async run<T>(task: () => Promise<T>, signal: AbortSignal): Promise<T> {
    signal.throwIfAborted();
    if (this.free > 0) this.free--;
    else await this.#wait(signal);
    try {
      return await task();
    } finally {
      const [next] = this.#waiting;
      if (next) next();
      else this.free++;
    }
  }

  #wait(signal: AbortSignal): Promise<void> {
    return new Promise((resolve, reject) => {
      const wake = () => {
        this.#waiting.delete(wake);
        unregister();
        if (signal.aborted) reject(signal.reason);
        else resolve();
      };
      const unregister = onAbort(signal, wake);
      this.#waiting.add(wake);
    });
  }
}
