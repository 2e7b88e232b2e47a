// The sign-in form. It has a name and a current password, so password managers recognize it.

import { Problem, request } from "./api.js";
import { h, render } from "./dom.js";
import { inline, remark } from "./layout.js";
import { commandLine, errorAlert } from "./components.js";
import { command } from "./text.js";
import { setToken } from "./token.js";

const TOKEN_PATTERN = /^[\w!#$%&'*+.^`|~-]+$/; // characters that are valid in a header and in a subprotocol

/** Show the form in `container` with a reason. Call `onSignedIn` once a token is accepted. */
export function showSignIn(container, reason, onSignedIn) {
  const state = { isBusy: false, problem: null };

  const submit = async (event) => {
    event.preventDefault();
    const text = new FormData(event.target).get("token").trim();
    if (state.isBusy || !text) return;
    Object.assign(state, { isBusy: true, problem: null });
    draw();
    try {
      if (!TOKEN_PATTERN.test(text))
        throw new Problem(400, { detail: "This is not a token: it contains invalid characters." });
      await request("GET", "/whoami", { headers: { Authorization: `Bearer ${text}` } });
      setToken(text);
      onSignedIn();
    } catch (problem) {
      Object.assign(state, { isBusy: false, problem });
      draw();
      document.getElementById("token").select();
    }
  };

  const draw = () =>
    render(
      container,
      h(
        "form",
        { class: "card sign-in", onsubmit: submit, "aria-labelledby": "sign-in-title" },
        h("h1", { id: "sign-in-title" }, "Sign in"),
        h("p", { role: "status" }, reason),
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
            "aria-describedby": "token-hint",
          }),
        ),
        state.problem && errorAlert(state.problem),
        inline(
          h(
            "button",
            { class: "main", disabled: state.isBusy },
            state.isBusy ? "Signing in …" : "Sign in",
          ),
          h(
            "span",
            { id: "token-hint", class: "quiet" },
            "The token is kept until you close this tab.",
          ),
        ),
        remark(
          "cluster init --gateway writes the first one to admin/token. An administrator can create another:",
        ),
        commandLine(command("token", "create", "me", "--role", "reader")),
      ),
    );

  draw();
  document.getElementById("token").focus();
}
