"""Tests for the dashboard's webhooks screen and customer portal, in a real browser."""

import pytest

from tests.cluster.gateway.ui.dashboard import MARKUP, Dashboard, DashboardWithTokens
from tests.harness.ports import free_port_numbers
from tests.harness.servers.receiver import responding, running_receiver

SECRET = "document.querySelector('dialog .secret code')?.textContent"
GREEN = "document.querySelectorAll('main .pill.good').length"


@pytest.mark.slow
def test_a_customer_manages_only_its_own_webhooks(guarded: DashboardWithTokens) -> None:
    """The portal covers a webhook from creation to deletion, and sends no forbidden request."""
    dashboard, page = guarded.dashboard, guarded.dashboard.page
    foreign = {"url": "http://127.0.0.1:1/rival", "pattern": "rival.>", "owner": "rival"}
    rival = guarded.api("POST", "/webhooks", {"definition": foreign})["webhook"]
    token = guarded.token("acme", grants=["webhooks.manage:acme", "topics.read:acme.>"])
    url = f"/webhooks/{rival}/deliveries/1/request"
    assert dashboard.api("GET", url, Authorization=f"Bearer {token}").status == 403
    dashboard.open_screen("overview", "Sign in")
    dashboard.sign_in(token)
    page.wait_for("No webhooks yet.")
    page.failed_requests.clear()  # the 401 responses before signing in
    assert page.evaluate("document.querySelectorAll('#navigation a').length") == 0
    responses = responding(200, b"tested"), responding(410, MARKUP.encode()), responding(204)
    with running_receiver(*responses) as receiver:
        page.click("New webhook …")
        page.fill("URL", receiver.url)
        page.fill("Events", "acme.>")
        assert page.unnamed_controls() == []
        page.click("Create")
        page.wait(SECRET)
        first_secret = page.evaluate(SECRET)
        page.click("I have saved it")
        page.click("Test …")
        page.click("Send")
        page.wait_for("tested")
        page.click("Close")
        page.click("Edit …")
        page.fill("Headers", "X-Team: billing")
        page.click("Save")
        page.wait_for("is saved.")

        guarded.api("POST", "/topics/acme.paid", {"note": MARKUP})
        page.wait_for("1 event ran out of attempts")
        page.click("Recover …")
        page.wait_for("1 of 1 dead letter would be sent again.")
        page.click("Recover")
        page.wait_for("The last delivery succeeded.")
        page.click("failed")
        page.wait("document.querySelectorAll('.detail tbody tr').length === 1")
        page.evaluate("document.querySelector('.detail tbody a').click()")
        page.wait_for("HTTP 410")
        assert page.text().count(MARKUP) == 2  # in the request and in the response
        assert "X-Team: billing" in page.text()
        page.click("Resend …")
        page.click("Resend")
        page.wait_until(lambda: len(receiver.received) == 4)
    page.click("Rotate the secret …")
    page.click("Rotate")
    page.wait(SECRET)
    assert page.evaluate(SECRET) != first_secret
    page.click("I have saved it")
    for verb in ("Disable", "Enable", "Delete"):
        page.click(f"{verb} …")
        page.click(verb)
        page.wait_for(f"is {verb.lower()}d.")
    page.wait_for("No webhooks yet.")
    assert [each for each in page.failed_requests if "404" not in each] == []


@pytest.mark.slow
@pytest.mark.costly
def test_a_silent_endpoint_is_never_green(guarded: DashboardWithTokens) -> None:
    """This holds on every screen that shows it. A reader can look, but all actions are disabled."""
    dashboard, page = guarded.dashboard, guarded.dashboard.page
    definition = {"url": f"http://127.0.0.1:{free_port_numbers(1)[0]}/", "pattern": "shop.>"}
    guarded.api("POST", "/webhooks", {"definition": definition, "options": {"name": "shop"}})
    dashboard.open_screen("webhooks?webhook=ep_shop", "Sign in")
    dashboard.sign_in(guarded.token("ann", roles=["reader"]))
    page.wait_for("No delivery has finished yet.")
    assert page.evaluate(GREEN) == 0
    assert dashboard.enabled_actions() == []
    guarded.api("POST", "/topics/shop.paid", b"{}")
    for screen, text in (
        ("webhooks?webhook=ep_shop", "The last delivery got no response."),
        ("handlers?handler=ep_shop", "cluster hook info"),
        ("groups?group=hook.ep_shop", "cluster group describe"),
    ):
        dashboard.open_screen(screen, text)
        assert (page.evaluate(GREEN), dashboard.enabled_actions()) == (0, []), screen
    assert all("401" in each for each in page.failed_requests)


@pytest.mark.slow
@pytest.mark.costly
def test_an_owners_grants_decide_which_actions_are_enabled(guarded: DashboardWithTokens) -> None:
    """Managing one owner's webhooks enables nothing on those of another, which it may only read."""
    dashboard = guarded.dashboard
    grants = ["webhooks.manage:acme", "webhooks.read:rival", "topics.read:acme.>"]
    dashboard.open_screen("overview", "Sign in")
    dashboard.sign_in(guarded.token("acme", grants=grants))
    for owner, pattern, verbs in (
        ("acme", "acme.>", {"Test", "Edit", "Recover", "Rotate the secret", "Disable", "Delete"}),
        ("acme", "audit.>", {"Test", "Disable", "Delete"}),
        ("rival", "acme.>", set()),
    ):
        definition = {"url": "http://127.0.0.1:1/", "pattern": pattern, "owner": owner}
        name = guarded.api("POST", "/webhooks", {"definition": definition})["webhook"]
        dashboard.open_screen(f"webhooks?webhook={name}", "No deliveries yet.")
        dashboard.page.wait(f"document.querySelector('.detail')?.innerText.includes('{name}')")
        expected = {f"{verb} …" for verb in {*verbs, "New webhook"}}
        assert set(dashboard.enabled_actions()) == expected, definition


@pytest.mark.slow
@pytest.mark.costly
def test_a_pause_is_shown_with_its_cause(dashboard: Dashboard) -> None:
    """Both the webhook's page and that of its handler name it."""
    with running_receiver(responding(429, Retry_After="3600")) as receiver:
        definition = {"url": receiver.url, "pattern": "shop.>"}
        name = dashboard.api("POST", "/webhooks", {"definition": definition}).json["webhook"]
        dashboard.api("POST", "/topics/shop.paid", b"1")
        for screen in (f"webhooks?webhook={name}", f"handlers?handler={name}"):
            dashboard.open_screen(screen, "its receiver has requested a pause")
