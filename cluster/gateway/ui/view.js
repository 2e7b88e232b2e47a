// The context of a screen: its container, its URL parameters and its lifetime.

import { render } from "./dom.js";

export class View {
  #place;
  #leaving = new AbortController();
  #stops = [];
  #moved = () => {};

  constructor(name, place, parameters) {
    this.name = name;
    this.#place = place;
    this.parameters = parameters;
  }

  /** Aborts the requests of a screen that was left. */
  get signal() {
    return this.#leaving.signal;
  }

  /** Replace the content. */
  show(...tree) {
    if (!this.signal.aborted) render(this.#place, ...tree);
  }

  /**
   * Run a function now and periodically while the page is visible. Return a function that runs it
   * at once.
   */
  every(ms, action) {
    let timer;
    let isRunning = false;
    let isWanted = false; // something changed while it ran
    const run = async () => {
      if (this.signal.aborted) return;
      isWanted = true;
      if (isRunning) return;
      isRunning = true;
      clearTimeout(timer);
      while (isWanted && !this.signal.aborted) {
        isWanted = false;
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
    const seen = () => document.hidden || run();
    document.addEventListener("visibilitychange", seen);
    this.ends(() => {
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", seen);
    });
    run();
    return run;
  }

  /**
   * Poll and redraw. `find(parameters, found, options)` fills `found`, which is merged into `now`.
   * Results for a URL that was left meanwhile are dropped. Return a function that polls at once.
   */
  look(ms, now, find, draw) {
    return this.every(ms, async () => {
      const asked = this.parameters;
      const found = { problem: null };
      try {
        await find(asked, found, { signal: this.signal });
      } catch (problem) {
        if (problem.status === undefined && !this.signal.aborted) throw problem;
        found.problem = problem;
      }
      if (asked !== this.parameters) return;
      Object.assign(now, found);
      draw();
    });
  }

  /** Register a callback for when the screen is left. */
  ends(stop) {
    this.#stops.push(stop);
  }

  /** Register a callback for when the URL parameters change. */
  moves(action) {
    this.#moved = action;
  }

  /** Return this screen's URL with some parameters changed. */
  link(changes) {
    const next = this.#changed(changes);
    return `#/${this.name}${next.size ? `?${next}` : ""}`;
  }

  /** Navigate. `parameters` becomes a new object, which marks earlier requests as stale. */
  go(changes) {
    if (this.signal.aborted) return; // the user navigated away while an action ran
    location.hash = this.link(changes);
    this.parameters = this.#changed(changes);
  }

  #changed(changes) {
    const next = new URLSearchParams(this.parameters);
    for (const [name, value] of Object.entries(changes)) {
      if (value === null || value === undefined || value === "") next.delete(name);
      else next.set(name, value);
    }
    return next;
  }

  move(parameters) {
    this.parameters = parameters;
    this.#moved();
  }

  leave() {
    this.#leaving.abort();
    for (const stop of this.#stops) stop();
  }
}
