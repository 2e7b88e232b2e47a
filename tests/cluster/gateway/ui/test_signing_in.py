"""Signing in to the dashboard with a token, in a real browser."""

import pytest

from tests.cluster.gateway.ui.dashboard import DashboardWithTokens


@pytest.mark.slow
def test_a_token_is_required_and_stored_only_in_the_tab(guarded: DashboardWithTokens) -> None:
    """The form rejects an invalid token. A valid one opens the requested screen and its streams."""
    dashboard, page = guarded.dashboard, guarded.dashboard.page
    dashboard.open_screen("events?pattern=shop.>", "This cluster requires a token.")
    assert page.unnamed_controls() == []
    assert page.evaluate("document.activeElement.autocomplete") == "current-password"
    page.fill("Token", f"{guarded.boss}x")
    page.click("Sign in")
    page.wait_for("the token is wrong")
    page.fill("Token", "no token, for sure")
    page.click("Sign in")
    page.wait_for("This is not a token")
    dashboard.sign_in(guarded.boss)
    page.wait_for("token:boss")
    page.wait_for("live")
    guarded.api("POST", "/topics/shop.paid", b"it came")
    page.wait_for("it came")

    kept = "Object.values(sessionStorage).join() + ' ' + Object.values(localStorage).join()"
    assert page.evaluate(f"{kept} + document.cookie") == f"{guarded.boss} "
    page.call("Page.reload")
    page.wait_for("it came")
    page.click("Sign out")
    page.wait_for("You are signed out.")
    assert page.evaluate(kept) == " "


@pytest.mark.slow
def test_few_grants_show_what_they_allow(guarded: DashboardWithTokens) -> None:
    """Screens name the missing permission, and changed grants apply immediately."""
    dashboard, page = guarded.dashboard, guarded.dashboard.page
    for key in ("app/name", "other"):
        guarded.api("PUT", f"/kv/{key}", b"1")
    guarded.api("POST", "/topics/shop.paid", b"it came")
    guarded.api("POST", "/queues/mail/jobs", {"name": "send", "payload": "{}"})
    grants = ["keys.read:app/", "topics.read:shop.>", "jobs.read:mail"]
    dashboard.open_screen("overview", "Sign in")
    dashboard.sign_in(guarded.token("few", grants=grants))
    page.wait_for("token:few lacks the grant observe.")
    page.click("Keys")
    page.click("app/")
    page.click("name")
    page.wait_for("History")
    assert dashboard.enabled_actions() == []
    reason = page.evaluate("document.querySelector('.detail button:disabled').title")
    assert reason == "token:few lacks the grant keys.write:app/name."
    page.click("Events")
    page.wait_for("it came")
    page.click("Jobs")
    page.click("mail")
    page.wait_for("send")
    page.wait_for("token:few lacks the grant schedules.read.")
    page.click("Overview")
    guarded.api("PUT", "/tokens/few", {"grants": [*grants, "observe"]})
    page.wait_for("The cluster works, and 2 findings need attention.")  # no worker, no backup
    assert all("403" in each for each in page.failed_requests[1:]), page.failed_requests


@pytest.mark.slow
@pytest.mark.costly
def test_no_role_sends_a_request_that_it_may_not_make(guarded: DashboardWithTokens) -> None:
    """Every screen shows content, and the nodes refuse no request."""
    dashboard, page = guarded.dashboard, guarded.dashboard.page
    guarded.api("PUT", "/kv/app/name", b"1")
    guarded.api("POST", "/queues/mail/jobs", {"name": "send", "payload": "{}"})
    guarded.api("PUT", "/groups/billing", {"pattern": "shop.>"})
    revision = guarded.api("POST", "/topics/shop.paid", b"it came")["revision"]
    shown = {
        "overview": "The cluster works", f"events?event={revision}": "It caused no other event.",
        "groups?group=billing": "dead letters", "jobs?queue=mail": "cluster job list mail",
        "handlers": "No handlers yet", "keys?key=app/name": "History", "audit": "token.create",
        "webhooks": "No webhooks yet", "vetoes": "No veto rules yet",
        "map": "Export as Mermaid", "story?key=app/name": "by token:boss",
    }  # fmt: skip
    dashboard.open_screen("overview", "Sign in")
    for role in ("reader", "developer", "admin"):
        dashboard.sign_in(guarded.token(f"one-{role}", roles=[role]))
        page.failed_requests.clear()  # the 401 responses before signing in
        for screen, wanted in shown.items():
            dashboard.open_screen(screen, wanted)
            assert role != "reader" or dashboard.enabled_actions() == [], screen
        dashboard.open_screen(
            "tokens", "one-reader" if role == "admin" else "lacks the grant admin"
        )
        assert page.failed_requests == [], role
        page.click("Sign out")
        page.wait_for("You are signed out.")


@pytest.mark.slow
def test_a_revoked_token_leads_back_to_the_form(guarded: DashboardWithTokens) -> None:
    """The form explains why, and signing in again returns to the same screen."""
    dashboard, page = guarded.dashboard, guarded.dashboard.page
    dashboard.open_screen("events?pattern=shop.>", "Sign in")
    dashboard.sign_in(guarded.token("short", roles=["developer"]))
    page.wait_for("live")
    page.click("Publish …")
    guarded.api("DELETE", "/tokens/short")
    page.wait_for("Your token has expired or was revoked.")
    assert page.evaluate("document.querySelector('dialog[open]')") is None
    dashboard.sign_in(guarded.boss)
    page.wait_for("live")
    assert page.evaluate("location.hash") == "#/events?pattern=shop.%3E"
