// The application shell: navigation, connection state and the current leader.

import { connection, get, reportConnection } from "./api.js";
import { h, render } from "./dom.js";
import { card, spacer } from "./layout.js";
import { notify } from "./notices.js";
import { missingGrant, badge } from "./components.js";
import { showSignIn } from "./sign_in.js";
import { setToken, token } from "./token.js";
import { View } from "./view.js";
import * as identity from "./identity.js";
import { audit } from "./screens/audit.js";
import { events } from "./screens/events.js";
import { groups } from "./screens/groups.js";
import { handlers } from "./screens/handlers.js";
import { jobs } from "./screens/jobs.js";
import { keys } from "./screens/keys.js";
import { leases } from "./screens/leases.js";
import { map } from "./screens/map.js";
import { overview } from "./screens/overview.js";
import { runs } from "./screens/runs.js";
import { story } from "./screens/story.js";
import { tokens } from "./screens/tokens.js";
import { vetoes } from "./screens/vetoes.js";
import { webhooks } from "./screens/webhooks.js";
import { number } from "./text.js";

// Each screen requires at least one of its grants.
const MENU = {
  Cluster: [["overview", "Overview", overview, ["observe"]]],
  Application: [
    ["map", "Map", map, ["observe", "handlers.manage"]],
    ["handlers", "Handlers", handlers, ["observe", "handlers.manage"]],
    ["jobs", "Jobs", jobs, ["observe", "jobs.read", "schedules.read"]],
    ["runs", "Runs", runs, ["jobs.read"]],
    ["webhooks", "Webhooks", webhooks, ["observe", "webhooks.read"]],
  ],
  Data: [
    ["events", "Events", events, ["topics.read"]],
    ["groups", "Groups", groups, ["observe", "groups.read", "handlers.manage"]],
    ["keys", "Keys", keys, ["keys.read"]],
    ["story", "Key story", story, ["topics.read", "keys.read", "jobs.read"]],
    ["leases", "Leases", leases, ["leases.read"]],
  ],
  Access: [
    ["tokens", "Tokens", tokens, ["admin"]],
    ["vetoes", "Veto rules", vetoes, ["observe"]],
    ["audit", "Audit", audit, ["topics.read"]],
  ],
};
const SCREENS = Object.values(MENU).flat();
const STATUS_MS = 3_000;
const NARROW = matchMedia("(max-width: 1079px)"); // as in style.css

const header = document.getElementById("header");
const navigation = document.getElementById("navigation");
const content = document.getElementById("content");

const app = { status: null, lost: null, name: "", isSignedOut: false, hasIdentity: false };
let view = null;

function drawHeader() {
  const { status, lost } = app;
  render(
    header,
    h("a", { class: "brand", href: "#/" }, h("img", { src: "icon.svg", alt: "" }), "Tremula"),
    status && h("span", { class: "cluster" }, status.cluster_name),
    spacer(),
    lost
      ? h("span", { class: "pill bad", title: lost }, "reconnecting …")
      : status &&
          h(
            "span",
            { class: "quiet wide" },
            status.leader ? `${status.leader} leads` : badge("no leader", "bad"),
            " · revision ",
            number(status.revision),
          ),
    h(
      "button",
      {
        class: "plain",
        onclick: () => {
          globalThis.switchTheme();
          drawHeader();
        },
      },
      globalThis.isDark() ? "Light" : "Dark",
    ),
    token() &&
      !app.isSignedOut && [
        h(
          "span",
          { class: "cluster wide", title: identity.grants().join("\n") },
          identity.principal(),
        ),
        h("button", { class: "plain", onclick: () => signOut("You are signed out.") }, "Sign out"),
      ],
  );
}

function drawNavigation() {
  document.body.classList.toggle("portal", identity.isPortal());
  render(
    navigation,
    !app.isSignedOut &&
      !identity.isPortal() &&
      Object.entries(MENU).map(([group, screens]) =>
        h(
          "div",
          { role: "group", "aria-label": group },
          h("span", { "aria-hidden": "true" }, group),
          screens.map(menuLink),
        ),
      ),
  );
}

function menuLink([name, title, , requiredGrants]) {
  return h(
    "a",
    {
      href: `#/${name}`,
      "aria-current": name === app.name && "page",
      class: !identity.can(...requiredGrants) && "quiet",
    },
    title,
  );
}

/** Sign out, and show the sign-in form if the cluster requires a token. */
async function signOut(reason) {
  setToken("");
  identity.clearIdentity();
  closeView();
  await start(reason);
}

/** Show the screens that the user may see. */
async function start(reason = "This cluster requires a token.") {
  Object.assign(app, { signInReason: reason, hasIdentity: false });
  await identity.loadIdentity().catch(() => {}); // the shell or the screen reports the error
  if (app.isSignedOut) return;
  app.hasIdentity = true;
  route();
  pollStatus();
}

function closeView() {
  view?.leave();
  view = null;
  render(content);
}

function onUnauthorized() {
  if (app.isSignedOut) return;
  const reason = token() ? "Your token has expired or was revoked." : app.signInReason;
  setToken("");
  identity.clearIdentity();
  closeView();
  Object.assign(app, { isSignedOut: true, status: null, name: "" });
  document.title = "Sign in · Tremula";
  document.querySelector("dialog[open]:not(.persistent)")?.close();
  drawHeader();
  drawNavigation();
  showSignIn(content, reason, () => {
    app.isSignedOut = false;
    render(content);
    start();
  });
}

/** The placeholder for a screen that the user may not see. */
function ownGrants() {
  return [
    h("h2", {}, "Sections"),
    h(
      "ul",
      { class: "findings" },
      identity.grants().map((grant) => h("li", { key: grant }, h("code", {}, grant))),
    ),
  ];
}

/** Return the URL's screen and parameters. A queue without a job selects its list. */
function parseLocation() {
  const [name, query] = location.hash.replace(/^#\/?/, "").split("?");
  const parameters = new URLSearchParams(query);
  if (name === "jobs" && parameters.has("queue") && !parameters.has("job"))
    parameters.set("in", parameters.get("queue"));
  if (!parameters.has("job")) parameters.delete("queue");
  return [name, parameters];
}

function route() {
  if (app.isSignedOut || !app.hasIdentity) return; // the URL keeps the screen to return to
  const [screenName, parameters] = parseLocation();
  const entry =
    SCREENS.find(([name]) => name === (identity.isPortal() ? "webhooks" : screenName)) ??
    SCREENS.find(([, , , requiredGrants]) => identity.can(...requiredGrants)) ??
    SCREENS[0];
  const [name, title, screen, requiredGrants] = entry;
  if (view && app.name === name) {
    view.setParameters(parameters);
    if (NARROW.matches) scrollTo(0, 0); // on narrow screens the details are above the list
    return;
  }
  view?.leave();
  render(content);
  app.name = name;
  document.title = `${title} · Tremula`;
  drawNavigation();
  view = new View(name, content, parameters);
  if (identity.can(...requiredGrants)) screen(view);
  else view.show(h("h1", {}, title), card(missingGrant(requiredGrants), ownGrants()));
  scrollTo(0, 0);
}

function notifyLeaderChange(before, leader) {
  if (leader === before) return;
  if (leader) notify(`${leader} is now the leader.`);
  else notify("There is no leader. Writes fail until a majority of the nodes is available.", "bad");
}

async function pollStatus() {
  if (app.isSignedOut || !app.hasIdentity) return;
  const before = app.status;
  try {
    if (await identity.loadIdentity()) {
      closeView(); // the screen's data is stale
      route();
    }
    app.status = identity.can("observe") ? await get("/status") : null;
    if (before && app.status) notifyLeaderChange(before.leader, app.status.leader);
  } catch (problem) {
    if (problem.status >= 500) reportConnection(problem.message); // the gateway responds, but no node does
  }
  drawHeader();
}

connection.addEventListener("unauthorized", onUnauthorized);
connection.addEventListener("lost", (event) => {
  app.lost = event.detail;
  notify(`Connection lost: ${event.detail}. Reconnecting.`, "bad");
  drawHeader();
});
connection.addEventListener("restored", (event) => {
  app.lost = null;
  notify(`Reconnected after ${Math.max(1, Math.round(event.detail / 1000))} s.`, "good");
  drawHeader();
});
addEventListener("hashchange", route);
addEventListener("keydown", (event) => {
  if (event.key === "Escape" && !document.querySelector("dialog[open]"))
    document.querySelector("a.close")?.click();
});
document.querySelector(".skip").onclick = (event) => {
  event.preventDefault(); // the URL selects the screen
  content.focus();
};
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", drawHeader);

drawHeader();
start();
setInterval(() => {
  // A hidden page does not poll. A disconnected page polls more often.
  if (!document.hidden) pollStatus();
}, STATUS_MS);
