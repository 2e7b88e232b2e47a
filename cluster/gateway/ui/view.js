// The context of a screen: its container, its URL parameters and its lifetime.

import { render } from "./dom.js";

/** Return the URL of a screen with these parameters. */
export const screenUrl = (name, parameters) => `#/${name}?${new URLSearchParams(parameters)}`;

export class View {
  #container;
  #abortController = new AbortController();
  #cleanups = [];
  #onNavigate = () => {};

  constructor(name, container, parameters) {
    this.name = name;
    this.#container = container;
    this.parameters = parameters;
  }

  /** Aborts the requests of a screen that was left. */
  get signal() {
    return this.#abortController.signal;
  }

  /** Replace the content. */
  show(...tree) {
    if (!this.signal.aborted) render(this.#container, ...tree);
  }

  /**
   * Run a function now and periodically while the page is visible. Return a function that runs it
   * immediately.
   */
  every(ms, action) {
    let timer;
    let isRunning = false;
    let isPending = false; // something changed while it ran
    const run = async () => {
      if (this.signal.aborted) return;
      isPending = true;
      if (isRunning) return;
      isRunning = true;
      clearTimeout(timer);
      while (isPending && !this.signal.aborted) {
        isPending = false;
        try {
          if (!document.hidden) await action();
        } catch (problem) {
          // The screen or the shell reports refused requests.
          if (!this.signal.aborted && problem.status === undefined) throw problem;
        }
      }
      isRunning = false;
      timer = setTimeout(run, ms);
    };
    const onVisibilityChange = () => document.hidden || run();
    document.addEventListener("visibilitychange", onVisibilityChange);
    this.onLeave(() => {
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", onVisibilityChange);
    });
    run();
    return run;
  }

  /** Return a function that runs `action` after `ms`, once for all calls until then. */
  throttle(ms, action) {
    let timer = 0;
    this.onLeave(() => clearTimeout(timer));
    return () => {
      timer ||= setTimeout(() => {
        timer = 0;
        action();
      }, ms);
    };
  }

  /**
   * Poll and redraw. `load(parameters, update, options)` fills `update`, which is merged into
   * `state` unless the URL has changed meanwhile. Return a function that polls immediately.
   */
  poll(ms, state, load, draw) {
    return this.every(ms, async () => {
      const parameters = this.parameters;
      const update = { problem: null };
      try {
        await load(parameters, update, { signal: this.signal });
      } catch (problem) {
        if (problem.status === undefined && !this.signal.aborted) throw problem;
        update.problem = problem;
      }
      if (parameters !== this.parameters) return;
      Object.assign(state, update);
      draw();
    });
  }

  /** Register a callback for when the screen is left. */
  onLeave(cleanup) {
    this.#cleanups.push(cleanup);
  }

  /** Register a callback for when the URL parameters change. */
  onNavigate(action) {
    this.#onNavigate = action;
  }

  /** Return this screen's URL with some parameters changed. */
  link(changes) {
    const next = this.#withChanges(changes);
    return `#/${this.name}${next.size ? `?${next}` : ""}`;
  }

  /** Navigate. `parameters` becomes a new object, which marks earlier requests as stale. */
  navigate(changes) {
    if (this.signal.aborted) return; // the user navigated away while an action ran
    location.hash = this.link(changes);
    this.parameters = this.#withChanges(changes);
  }

  #withChanges(changes) {
    const next = new URLSearchParams(this.parameters);
    for (const [name, value] of Object.entries(changes)) {
      if (value === null || value === undefined || value === "") next.delete(name);
      else next.set(name, value);
    }
    return next;
  }

  setParameters(parameters) {
    this.parameters = parameters;
    this.#onNavigate();
  }

  leave() {
    this.#abortController.abort();
    for (const cleanup of this.#cleanups) cleanup();
  }
}
