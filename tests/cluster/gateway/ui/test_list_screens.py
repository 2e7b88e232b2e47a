"""Tests for the dashboard's long lists, jobs and veto rules, in a real browser."""

import pytest

from tests.cluster.gateway.ui.dashboard import MARKUP, Dashboard, DashboardWithTokens, first_cells

TRACEBACK = 'Traceback (most recent call last):\n  File "mail.py", line 7\n    send()\nOSError'


@pytest.mark.slow
def test_long_lists_are_paged_and_searched(dashboard: Dashboard) -> None:
    """Every row can be reached, and a row on another page can be opened by its URL."""
    page, api = dashboard.page, dashboard.api
    names = [f"n{number:02}" for number in range(52)]
    effects = [{"publish": {"topic": "due", "payload": ""}}]
    for name in names:
        definition = {"url": "http://127.0.0.1:1/", "pattern": f"shop.{name}"}
        api("POST", "/webhooks", {"definition": definition, "options": {"name": name}})
        api("PUT", f"/schedules/{name}", {"timing": {"cron": "0 3 * * *"}, "effects": effects})
        api("PUT", f"/queues/{name}", {})
    for screen, noun, prefix in (
        ("webhooks", "webhooks", "ep_"), ("handlers", "handlers", "ep_"),
        ("groups", "groups", "hook.ep_"), ("jobs", "schedules", ""), ("jobs", "queues", ""),
    ):  # fmt: skip
        shown, rows = first_cells(noun.title()), [prefix + name for name in names]
        dashboard.open_screen(screen, "50 shown, more follow")
        page.click(f"Next {noun}")
        page.wait(f"{shown} === '{' '.join(rows[50:])}'")
        page.click(f"Previous {noun}")
        page.wait(f"{shown} === '{' '.join(rows[:50])}'")
        page.fill(f"Search {noun}", "N51")
        page.click(f"Search the {noun}")
        page.wait(f"{shown} === '{rows[51]}'")
    dashboard.open_screen("webhooks?webhook=ep_n51", "cluster webhook deliveries ep_n51")
    assert page.failed_requests == []


@pytest.mark.slow
def test_jobs_show_workers_and_tracebacks(guarded: DashboardWithTokens) -> None:
    """Jobs are newest first, and only those of a queue that the token manages can be changed."""
    dashboard, page, api = guarded.dashboard, guarded.dashboard.page, guarded.api
    job = {"name": "send", "payload": "{}"}
    dead, running = (api("POST", "/queues/mail/jobs", job)["id"] for _ in range(2))
    own = api("POST", "/queues/own/jobs", job)["id"]
    leased = api("POST", "/queues/mail/fetch", {"member": "w1", "wait": 5, "limit": 2})["events"]
    answer = {"receipt": leased[0]["receipt"], "verdict": "dead", "error": TRACEBACK}
    api("POST", "/queues/mail/settle", {"member": "w1", "answers": [answer]})
    dashboard.open_screen("jobs?queue=mail", "Sign in")
    dashboard.sign_in(guarded.token("ann", grants=["jobs.read:mail", "jobs.manage:ow*"]))
    page.wait(f"{first_cells('Jobs of mail')} === '{running} {dead}'")
    assert page.evaluate(first_cells("Workers")) == "w1"
    assert "may not list the queues of ow*" in page.text()
    assert dashboard.enabled_actions() == []
    page.fill("Search jobs", "oserror")
    page.click("Search the jobs")
    page.wait(f"{first_cells('Jobs of mail')} === '{dead}'")
    page.click(str(dead))
    page.wait_for(TRACEBACK)
    assert "run time" in page.text()
    assert "mono" in page.evaluate("getComputedStyle(document.querySelector('pre.problem')).font")
    dashboard.open_screen(f"jobs?queue=own&job={own}", f"cluster job show own {own}")
    assert dashboard.enabled_actions() == ["Cancel job …"]


@pytest.mark.slow
def test_a_veto_rule_is_created_changed_and_removed(dashboard: Dashboard) -> None:
    """The screen shows the last objection as text."""
    page, api = dashboard.page, dashboard.api
    dashboard.open_screen("vetoes", "No veto rules yet.")
    page.click("New rule …")
    fields = {"Name": "totals", "Keys": "bills/", "Check": "json.total > 0", "Message": MARKUP}
    for label, value in fields.items():
        page.fill(label, value)
    assert page.unnamed_controls() == []
    page.click("Create")
    page.wait_for("The rule totals is created.")
    assert api("PUT", "/kv/bills/1", {"total": 0}).status >= 400
    page.wait_for("put bills/1")
    assert page.text().count(MARKUP) == 2
    page.click("Edit …")
    page.fill("Type", "schema")
    page.fill("Check", '{"type": "object"}')
    page.click("Save")
    page.wait_for("The rule totals is saved.")
    assert api("PUT", "/kv/bills/1", {"total": 0}).status == 200
    for verb in ("Disable", "Enable", "Remove"):
        page.click(f"{verb} …")
        page.click(verb)
        page.wait_for(f"The rule totals is {verb.lower()}d.")
    page.wait_for("No veto rules yet.")
