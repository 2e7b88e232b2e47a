// The sign-in form. It has a name and a current password, so password managers recognize it.

import { Problem, ask } from "./api.js";
import { h, render } from "./dom.js";
import { commandLine, failed } from "./components.js";
import { command } from "./text.js";
import { keep } from "./token.js";

const FORM = /^[\w!#$%&'*+.^`|~-]+$/; // characters that are valid in a header and in a subprotocol

/** Show the form in `place` with a reason. `done` is called once the cluster accepts a token. */
export function askForToken(place, why, done) {
  const state = { isBusy: false, problem: null };

  const submit = async (event) => {
    event.preventDefault();
    const text = new FormData(event.target).get("token").trim();
    if (state.isBusy || !text) return;
    Object.assign(state, { isBusy: true, problem: null });
    draw();
    try {
      if (!FORM.test(text))
        throw new Problem(400, { detail: "This is not a token: it contains invalid characters." });
      await ask("GET", "/whoami", { more: { Authorization: `Bearer ${text}` } });
      keep(text);
      done();
    } catch (problem) {
      Object.assign(state, { isBusy: false, problem });
      draw();
      document.getElementById("token").select();
    }
  };

  const draw = () =>
    render(
      place,
      h(
        "form",
        { class: "card signing", onsubmit: submit, "aria-labelledby": "signing" },
        h("h1", { id: "signing" }, "Sign in"),
        h("p", { role: "status" }, why),
        h("input", { name: "username", value: "tremula", autocomplete: "username", hidden: true }),
        h(
          "label",
          { for: "token" },
          h("span", {}, "Token"),
          h("input", {
            id: "token",
            name: "token",
            type: "password",
            class: "mono",
            autocomplete: "current-password",
            required: true,
            autofocus: true,
            spellcheck: "false",
            "aria-describedby": "forgotten",
          }),
        ),
        state.problem && failed(state.problem),
        h(
          "div",
          { class: "row" },
          h(
            "button",
            { class: "main", disabled: state.isBusy },
            state.isBusy ? "Signing in …" : "Sign in",
          ),
          h("span", { id: "forgotten", class: "quiet" }, "The token is kept until you close this tab."),
        ),
        h("p", { class: "quiet" }, "An administrator can create one:"),
        commandLine(command("token", "create", "me", "--role", "reader")),
      ),
    );

  draw();
  document.getElementById("token").focus();
}
