/** Drain workers on SIGTERM and SIGINT, without keeping alive a process that would have exited. */

const SIGNALS = ["SIGTERM", "SIGINT"] as const;
/** The time for the code after `await client.work()`, and for the process to exit normally. */
const EXIT_MS = 3_000;

const drains = new Set<() => Promise<unknown>>();

/** Call `drain` at each signal. Return a function that unregisters it. */
export function onStopSignal(drain: () => Promise<unknown>): () => void {
  // Not `once`: npm and some supervisors deliver a signal twice, which must not cut the drain.
  // First in line, to count the program's `once` listeners before they are removed.
  if (!drains.size) for (const name of SIGNALS) process.prependListener(name, handle);
  drains.add(drain);
  return () => {
    drains.delete(drain);
    if (!drains.size) stopListening();
  };
}

function stopListening(): void {
  for (const name of SIGNALS) process.off(name, handle);
}

async function handle(name: NodeJS.Signals): Promise<void> {
  const isHandledByProgram = process.listenerCount(name) > 1 + passiveListeners();
  await Promise.allSettled([...drains].map((drain) => drain()));
  if (isHandledByProgram) return;
  // Our listener has replaced the default action, so a server would now run forever.
  setTimeout(() => {
    stopListening();
    process.kill(process.pid, name);
  }, EXIT_MS).unref();
}

/** Count the listeners of `signal-exit` 3 and 4, a common dependency. They act only when alone. */
function passiveListeners(): number {
  const version3 = Reflect.get(process, "__signal_exit_emitter__");
  const version4 = Reflect.get(globalThis, Symbol.for("signal-exit emitter"));
  return (version3?.count ?? 0) + (version4?.count ?? 0);
}
