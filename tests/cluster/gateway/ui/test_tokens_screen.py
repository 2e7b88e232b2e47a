"""Tests for the dashboard's token, role and audit screens, in a real browser."""

import pytest

from tests.cluster.gateway.ui.dashboard import Dashboard, DashboardWithTokens

POLL_BEFORE_THE_RESPONSE = """
import(performance.getEntries().find((each) => each.name.endsWith("/api.js")).name).then((api) => {
  const send = window.fetch;
  window.fetch = async (url, options) => {
    const response = await send(url, options);
    if (options.method === "POST") window.polled = api.get("/status");
    return response;
  };
})
"""


@pytest.mark.slow
def test_the_page_signs_in_with_the_first_token(dashboard: Dashboard) -> None:
    """The first token disables anonymous access, but the page keeps working and shows the
    secret."""
    page = dashboard.page
    dashboard.open_screen("tokens", "No tokens yet")
    page.click("New token …")
    page.fill("Name", "me")
    page.evaluate(POLL_BEFORE_THE_RESPONSE)
    page.click("Create")
    page.wait_for("It cannot be shown again")
    assert page.evaluate("window.polled")["leader"]
    assert dashboard.api("GET", "/whoami").status == 401
    page.wait_for("token:me")
    secret = page.evaluate("document.querySelector('dialog .secret code').textContent")
    whoami = dashboard.api("GET", "/whoami", Authorization=f"Bearer {secret}").json
    assert whoami == {"principal": "token:me", "grants": ["admin"]}
    page.click("I have saved it")
    assert page.failed_requests == []


@pytest.mark.slow
def test_tokens_are_created_changed_and_revoked(guarded: DashboardWithTokens) -> None:
    """Each action previews its effect, and a secret is shown only once."""
    dashboard, page = guarded.dashboard, guarded.dashboard.page
    dashboard.open_screen("tokens", "Sign in")
    dashboard.sign_in(guarded.boss)
    page.click("New token …")
    page.fill("Name", "shop")
    page.fill("Grants", "keys.read:app")
    page.tick("reader")
    page.wait_for("Permissions: keys.read:app.")
    page.wait_for("end it with a /")
    page.fill("Grants", "keys.read:app/\ntopics.publish:shop.>")
    page.wait_for(
        "cluster token create shop --grant keys.read:app/ --grant 'topics.publish:shop.>'"
    )
    assert page.unnamed_controls() == []
    page.click("Create")
    page.wait_for("It cannot be shown again")
    secret = page.evaluate("document.querySelector('dialog .secret code').textContent")
    page.click("I have saved it")
    page.wait("!document.querySelector('dialog')")
    assert secret not in page.evaluate("document.body.innerHTML")
    api = dashboard.api
    assert api("GET", "/whoami", Authorization=f"Bearer {secret}").json == {
        "principal": "token:shop", "grants": ["keys.read:app/", "topics.publish:shop.>"],
    }  # fmt: skip

    page.click("shop")
    page.click("Change …")
    page.tick("developer")
    page.fill("Grants", "")
    page.fill("Daily write quota", "2MiB")
    page.click("Change")
    page.wait_for("shop is changed.")
    assert guarded.api("GET", "/tokens/shop")["roles"] == ["developer"]
    page.wait_for("0 B of 2.0 MiB used")
    page.click("Rotate …")
    page.fill("Keep the old secret valid for", "0s")
    page.click("Rotate")
    page.wait_for("It cannot be shown again")
    newer = page.evaluate("document.querySelector('dialog .secret code').textContent")
    page.click("I have saved it")
    assert api("GET", "/whoami", Authorization=f"Bearer {secret}").status == 401
    assert api("GET", "/whoami", Authorization=f"Bearer {newer}").status == 200
    page.click("Revoke …")
    page.wait_for("cluster token revoke shop")
    page.click("Revoke")
    page.wait_for("shop is revoked.")
    assert api("GET", "/whoami", Authorization=f"Bearer {newer}").status == 401
    assert page.failed_requests[1:] == []


@pytest.mark.slow
def test_a_role_is_defined_and_removed(guarded: DashboardWithTokens) -> None:
    """An invalid grant is reported before anything changes."""
    dashboard, page = guarded.dashboard, guarded.dashboard.page
    dashboard.open_screen("tokens", "Sign in")
    dashboard.sign_in(guarded.boss)
    page.wait_for("developer")
    page.set_viewport(375)
    names = "[...document.querySelectorAll('tbody td:first-child a')]"
    assert set(page.evaluate(f"{names}.map((each) => each.getClientRects().length)")) == {1}
    page.set_viewport(1280)
    page.click("New role …")
    page.fill("Name", "support")
    page.fill("Grants", "observ")
    page.click("Define")
    page.wait_for('there is no grant "observ"')
    page.fill("Grants", "observe")
    page.click("Define")
    page.wait_for("The role support is defined.")
    guarded.token("ann", roles=["support"])
    page.click("support")
    page.wait_for("assigned to")
    page.wait_for("ann")
    page.click("Remove …")
    page.click("Remove")
    page.wait_for('have the role "support"')
    page.click("Cancel")
    guarded.api("DELETE", "/tokens/ann")
    page.click("Remove …")
    page.click("Remove")
    page.wait_for("The role support is removed.")


@pytest.mark.slow
def test_the_audit_says_who_did_what(guarded: DashboardWithTokens) -> None:
    """The audit log is live, newest first, and can be filtered by actor and action."""
    dashboard, page = guarded.dashboard, guarded.dashboard.page
    few = guarded.token("few", grants=["observe"])
    dashboard.open_screen("audit", "Sign in")
    dashboard.sign_in(guarded.boss)
    page.wait_for("token.create few")
    page.wait_for("live")
    assert dashboard.api("GET", "/kv/a", Authorization=f"Bearer {few}").status == 403
    page.wait_for("lacks keys.read:a")
    guarded.api("DELETE", "/tokens/few")
    page.wait_for("token.revoke few")
    rows = "[...document.querySelectorAll('tbody tr')].map((row) => row.cells[1].textContent)"
    assert page.evaluate(rows)[:2] == ["token:boss", "token:few"]
    page.fill("Actor", "few")
    page.click("Filter")
    page.wait(f"{rows}.join() === 'token:few'")
    page.fill("Actor", "")
    page.fill("Action", "role.")
    page.click("Filter")
    page.wait_for("No matching entries.")
    guarded.api("PUT", "/roles/support", {"grants": ["observe"]})
    page.wait_for("role.set support")
    assert page.unnamed_controls() == []
