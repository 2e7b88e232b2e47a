// The live output of a run, read as docs/reference/live-output.md specifies.

import { path, request } from "./api.js";
import { h } from "./dom.js";
import { card, remark } from "./layout.js";
import { follow } from "./live.js";

const TOPIC = "hooks.job.output";
const RETRY_MS = 2_000;
const TEXT_MAX = 200_000; // characters of one start that are shown

export class RunOutput {
  #job;
  #listener;
  #parts = new Map(); // by epoch
  #offset = 0;
  #after = 0;
  #hasGap = false;
  #isClosed = false;
  #unsubscribe = () => {};

  /** Calls listener.output() for new output, and listener.change() for a new status or an end. */
  constructor(job, listener) {
    this.#job = job;
    this.#listener = listener;
    this.#begin();
  }

  close() {
    this.#isClosed = true;
    this.#unsubscribe();
  }

  async #begin() {
    if (this.#isClosed) return;
    const { queue, id } = this.#job;
    const again = () => setTimeout(() => this.#begin(), RETRY_MS);
    try {
      const { after } = await request("POST", path`/queues/${queue}/jobs/${id}/follow`);
      if (this.#isClosed) return;
      this.#after = Math.max(this.#after, after);
      const listener = {
        event: (event) => this.#read(event),
        state: () => {},
        error: ({ kind }) => kind === "compacted" && again(),
      };
      this.#unsubscribe = follow(TOPIC, this.#after, listener, String(id));
    } catch (problem) {
      // After a refusal, the page only polls.
      if (problem.status === undefined) throw problem;
      if (problem.status === 0 || problem.status >= 502) again();
    }
  }

  #read({ revision, data: { offset, type, epoch, step, data } }) {
    const isOutput = type === "write" || type === "drop";
    this.#after = revision;
    if (offset !== this.#offset) this.#reset();
    this.#offset = offset + (isOutput ? 1 : 0);
    if (type === "drop") this.#parts.delete(epoch);
    if (type === "write") this.#write(epoch, step, data);
    this.#listener.output();
    if (type !== "write") this.#listener.change();
  }

  #write(epoch, step, data) {
    let text = this.#parts.get(epoch)?.text ?? "";
    try {
      for (const item of JSON.parse(data)) {
        const lineEnd = text && !text.endsWith("\n") ? "\n" : "";
        text += typeof item === "string" ? item : `${lineEnd}${JSON.stringify(item)}\n`;
      }
    } catch {
      return this.#reset(); // erased or redacted
    }
    this.#parts.set(epoch, { step, text: text.length > TEXT_MAX ? `…${text.slice(-TEXT_MAX)}` : text });
  }

  #reset() {
    this.#parts.clear();
    this.#hasGap = true;
  }

  render() {
    if (!this.#parts.size && !this.#hasGap) return null;
    return card(
      h("h2", {}, "Output"),
      this.#hasGap && remark("Earlier output has expired or was erased."),
      [...this.#parts.values()].map(({ step, text }) => [
        step && h("h3", { class: "breaks" }, step),
        h("pre", { tabindex: 0 }, text),
      ]),
    );
  }
}
