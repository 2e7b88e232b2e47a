// Toast messages, which screen readers announce. Nothing important is shown only here.

import { h, render } from "./dom.js";

const SHOWN_MS = 8_000;
const MOST = 4;
let shown = [];
let numbers = 0;

/** Show a message for a while. `kind` is "good", "bad" or empty. */
export function notice(text, kind = "") {
  const key = ++numbers;
  shown = [...shown, { key, text, kind }].slice(-MOST);
  draw();
  setTimeout(() => {
    shown = shown.filter((each) => each.key !== key);
    draw();
  }, SHOWN_MS);
}

function draw() {
  render(
    document.getElementById("notices"),
    shown.map(({ key, text, kind }) => h("p", { key, class: `notice ${kind}` }, text)),
  );
}
