"""Finding jobs across queues, in a real browser, and their metrics."""

from urllib.request import urlopen

import pytest

from tests.cluster.gateway.live import LiveGateway
from tests.cluster.gateway.ui.dashboard import DashboardWithTokens, first_cells

pytestmark = pytest.mark.slow

LONG_ERROR = f"Traceback (most recent call last):\nOSError: {'x' * 600}"


def dead_jobs(guarded: DashboardWithTokens, queue: str, recipients: list[str]) -> list[int]:
    url = f"/queues/{queue}"
    jobs = [{"name": "send", "payload": {"to": to}} for to in recipients]
    job_ids = [guarded.api("POST", f"{url}/jobs", job)["id"] for job in jobs]
    leased = guarded.api("POST", f"{url}/fetch", {"member": "w", "wait": 5, "limit": len(jobs)})
    answers = [
        {"receipt": each["receipt"], "verdict": "dead", "error": LONG_ERROR}
        for each in leased["events"]
    ]
    guarded.api("POST", f"{url}/settle", {"member": "w", "answers": answers})
    return job_ids


@pytest.mark.costly
def test_bulk_actions_change_exactly_the_matches(guarded: DashboardWithTokens) -> None:
    """They reach beyond the page and the queue, but not beyond the search or the grants."""
    dashboard, page = guarded.dashboard, guarded.dashboard.page
    dead_jobs(guarded, "mail", ["ann"] * 55 + ["bob"] * 5)
    for queue in ("mail-2", "readable", "secret"):
        dead_jobs(guarded, queue, ["ann"])
    dashboard.open_screen("jobs", "Sign in")
    dashboard.sign_in(guarded.token("op", grants=["jobs.manage:mail*", "jobs.read:readable"]))
    page.wait_for("62 jobs, newest first")
    page.wait(f"{first_cells('Queues')} === 'readable'")
    assert "secret" not in page.text()
    page.fill("Search jobs", "ANN")
    page.click("Search the jobs")
    page.wait_for("57 jobs, newest first")
    page.click("Retry 56 dead jobs …")
    page.wait_for("cluster job retry mail-2 --state dead --text ANN")
    dead_jobs(guarded, "mail", ["ann, after the question"])
    page.click("Start now")
    page.wait_for("56 jobs may start now")
    guarded.api("POST", "/queues/mail/jobs", {"name": "send", "payload": "bob"})
    dashboard.open_screen("jobs?queue=mail&search=ann", "61 failed")
    page.click("Cancel 55 unfinished jobs …")
    page.click("Cancel the jobs")
    page.wait_for("55 jobs cancelled")
    counts = guarded.api("GET", "/jobs/counts?queue=mail")
    assert {row["state"]: row["jobs"] for row in counts} == {"ready": 1, "dead": 6, "cancelled": 55}


@pytest.mark.costly
def test_the_overview_leads_to_a_dead_job(guarded: DashboardWithTokens) -> None:
    """The form narrows the list, and the job's long error wraps."""
    dashboard, page = guarded.dashboard, guarded.dashboard.page
    (mail,) = dead_jobs(guarded, "mail", ["ann"])
    (sms,) = dead_jobs(guarded, "sms", ["ann"])
    dashboard.open_screen("overview", "Sign in")
    dashboard.sign_in(guarded.boss)
    page.click("2 dead jobs")
    page.wait(f"{first_cells('Jobs of all queues')} === '{sms} {mail}'")
    assert page.unnamed_controls() == []
    for label, wrong, message, right in [
        ("Submitted until", "2001-01-01T00:00", "No jobs match.", "2201-01-01T00:00"),
        ("Submitted from", "2200-01-01T00:00", "No jobs match.", "2001-01-01T00:00"),
        ("Exact name", "sen", "No jobs match.", "send"),
        ("Queue", "mails", 'did you mean "mail"', "mail"),
    ]:
        for value, expected in ((wrong, message), (right, "newest first")):
            page.fill(label, value)
            page.click("Search the jobs")
            page.wait_for(expected)
    page.wait(f"{first_cells('Jobs of mail')} === '{mail}'")
    page.click(str(mail))
    page.wait_for("Attempt 1 failed")
    error = "document.querySelector('pre.problem')"
    assert page.evaluate(f"{error}.scrollWidth <= {error}.clientWidth")
    assert page.evaluate(first_cells("Jobs of mail")) == str(mail)


def test_metrics_count_attempts_by_queue_and_name(live: LiveGateway) -> None:
    """The node measures them, so they cover a worker that only speaks HTTP."""
    live.api("POST", "/queues/mail/jobs", {"name": "send", "payload": ""})
    (job,) = live.api("POST", "/queues/mail/fetch", {"member": "w", "wait": 5}).json["events"]
    answer = {"receipt": job["receipt"], "verdict": "dead", "error": "no"}
    live.api("POST", "/queues/mail/settle", {"member": "w", "answers": [answer]})
    with urlopen(f"http://{live.node.config.listen.http}/metrics") as response:
        lines = response.read().decode().splitlines()
    for metric in ("wait_seconds_count", "run_seconds_count", "failures_total", "dead_total"):
        assert f'tremula_job_{metric}{{name="send",queue="mail"}} 1.0' in lines
