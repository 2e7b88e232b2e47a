"""Live output on a real node: grants, tickets, quotas, other readers and the command line."""

import asyncio
import json
from typing import Any

import pytest
import trio

from tests.cluster.cli.console.pseudo_terminal import run_on_terminal
from tests.harness.cli_node import run_at
from tests.tremula.workflows.workers import LONG, connect, fails, suspended, working
from tremula import (
    Forbidden,
    JobContext,
    Run,
    Transcript,
    current_step,
    job,
    open_asyncio_client,
    workflow,
)
from tremula.events.output import OutputData
from tremula.events.topics import OUTPUT_TOPIC


@job("chat", max_attempts=2, backoff="0s")
async def answer(job: JobContext, text: str) -> None:
    job.output.write(f"{job.attempt}: {text}")
    if job.attempt == 1 or text == "never":
        raise ValueError("a planned failure")


@workflow("chat", on="questions.*")
async def from_event(run: Run, text: str) -> None:
    await run.step("say", lambda: current_step().output.write(text))


async def transcript_of(handle: Any) -> Transcript:
    transcript = Transcript()
    async for update in handle.follow():
        transcript.add(update)
    return transcript


async def token_with(client: Any, name: str, *grants: str, **options: Any) -> str:
    return str((await client.tokens.create(name, grants=list(grants), **options))["token"])


async def admin_token(endpoint: str) -> str:
    async with connect(endpoint, None) as client:
        return await token_with(client, "root", "admin")


async def test_a_replayed_step_writes_nothing_and_the_function_may_not_write(endpoint: str) -> None:
    """A dead run keeps the output of its completed steps."""

    @workflow("chat")
    async def talks(run: Run) -> None:
        await run.step("say", lambda: current_step().output.write("once"))
        await run.wait_for_signal("go")
        run.context.output.write("with every replay")

    async with working(endpoint, talks) as client:
        handle = await client.start_workflow(talks)
        await suspended(handle)
        await handle.signal("go")
        await fails(handle, "a replay would repeat")
        transcript = await transcript_of(handle)
        assert (transcript.text(), transcript.state) == ("once", "dead")


async def test_print_may_flush_the_output(endpoint: str) -> None:
    """That is how programs usually print tokens."""

    @job("chat", max_attempts=1)
    def prints(job: JobContext) -> None:
        print("token", end="", flush=True, file=job.output)

    async with working(endpoint, prints) as client:
        transcript = await transcript_of(await client.submit(prints))
        assert (transcript.text(), transcript.state) == ("token", "completed")


async def test_bytes_are_refused(endpoint: str) -> None:
    """As JSON they are Base64, which followers would show as the job's text."""

    @job("chat", max_attempts=1)
    def copies(job: JobContext) -> None:
        job.output.write(b"from a subprocess")

    async with working(endpoint, copies) as client:
        await fails(await client.submit(copies), "TypeError: .* decode")


async def test_other_readers_see_no_output(endpoint: str) -> None:
    """Only a reader that names the topic gets it."""
    async with working(endpoint, answer) as client, client.subscribe(">") as events:
        await (await client.submit(answer, "hi")).wait(timeout=LONG)
        await client.publish("last", b"")
        topics = [(await anext(events)).topic]
        while topics[-1] != "last":
            topics.append((await anext(events)).topic)
        page, *_ = await client.request("events.read", [1])
        found, *_ = await client.request("events.query", [None])
        assert OUTPUT_TOPIC not in [*topics, *(event[1] for event in (*page, *found))]
        named, *_ = await client.request("events.query", [{"pattern": OUTPUT_TOPIC}])
        assert named


async def test_a_follower_needs_its_queue_and_a_ticket_allows_one_job(endpoint: str) -> None:
    """No grant for topics is required."""
    root = await admin_token(endpoint)
    async with working(endpoint, answer, token=root) as admin:
        first, second = [await admin.submit(answer, text) for text in ("mine", "yours")]
        async with connect(endpoint, await token_with(admin, "web", "jobs.read:chat")) as web:
            assert (await transcript_of(web.job("chat", first.id))).text() == "2: mine"
            ticket = await web.job("chat", first.id).create_ticket(expires="1m")
        async with connect(endpoint, ticket["ticket"]) as page:
            own = page.subscribe(OUTPUT_TOPIC, ticket["after"] + 1, key=str(ticket["id"]))
            assert OutputData.of((await anext(own)).data)[:3] == ("chat", first.id, 0)
            for key in (str(second.id), None):
                with pytest.raises(Forbidden):
                    await anext(page.subscribe(OUTPUT_TOPIC, 1, key=key))
        async with connect(endpoint, await token_with(admin, "mail", "jobs.read:mail")) as other:
            with pytest.raises(Forbidden):
                await anext(other.subscribe(OUTPUT_TOPIC, 1, key=str(first.id)))


async def test_the_output_of_a_run_needs_the_grant_for_its_event(endpoint: str) -> None:
    """Without it, following is refused and a wider subscription is redacted."""
    root = await admin_token(endpoint)
    async with working(endpoint, from_event, token=root) as admin:
        async with admin.subscribe("hooks.job.completed") as completions:
            while True:  # until the worker has created the group that starts runs
                await admin.publish("questions.new", b'"secret"', content_type="application/json")
                with trio.move_on_after(0.2):
                    run_id = int((await anext(completions)).key or 0)
                    break
        grants = "jobs.read:*", "topics.read:hooks.>"
        async with connect(endpoint, await token_with(admin, "narrow", *grants)) as narrow:
            with pytest.raises(Forbidden):
                await transcript_of(narrow.job("chat", run_id))
            events = narrow.subscribe(OUTPUT_TOPIC, 1)
            while (data := OutputData.of((await anext(events)).data)).type != "write":
                pass
            assert (data.step, data.data) == ("[redacted]", "[redacted]")
        token = await token_with(admin, "wide", "jobs.read:chat", "topics.read:questions.*")
        async with connect(endpoint, token) as wide:
            assert (await transcript_of(wide.job("chat", run_id))).text() == "secret"


async def test_output_beyond_the_quota_fails_the_attempt(endpoint: str) -> None:
    """A job does not complete with a part of its output missing."""
    async with connect(endpoint, await admin_token(endpoint)) as admin:
        token = await token_with(admin, "worker", "jobs.work:chat", quota_bytes=20_000)
        handle = await admin.submit(answer, "x" * 30_000)
        async with working(endpoint, answer, token=token):
            await fails(handle, "QuotaExceeded")
        assert (await transcript_of(handle)).text() == ""


def test_an_asyncio_client_follows_a_job_that_is_cancelled(endpoint: str) -> None:
    """The job has ended before the follower begins, and has never run."""

    async def main() -> list[Any]:
        async with open_asyncio_client(endpoint) as client:
            handle = await client.submit("chat", "idle")
            await handle.cancel()
            return [update[:2] async for update in handle.follow()]

    assert asyncio.run(main()) == [("end", "cancelled")]


async def test_a_pipe_gets_the_committed_text_or_all_updates_as_json(endpoint: str) -> None:
    """The exit status says whether the job has completed."""
    async with working(endpoint, answer) as client:
        good, bad = [await client.submit(answer, text) for text in ("hi", "never")]

        async def follow(*arguments: object) -> Any:
            return await trio.to_thread.run_sync(run_at, endpoint, *map(str, arguments))

        assert (await follow("job", "follow", "chat", good.id)).out == "2: hi"
        lines = (await follow("workflow", "follow", "chat", good.id, "--json")).out.splitlines()
        assert [json.loads(line)["value"] for line in lines[-2:]] == ["2: hi", "completed"]
        failed = await follow("job", "follow", "chat", bad.id)
        assert (failed.code, failed.out) == (1, "")
        assert "a planned failure" in failed.err


@pytest.mark.slow
async def test_a_terminal_is_notified_of_a_drop_and_gets_no_escape_sequences(endpoint: str) -> None:
    """The text of a job comes from its users."""

    @job("chat", backoff="0s")
    async def retried(job: JobContext) -> None:
        async with job.client.subscribe(OUTPUT_TOPIC, key=str(job.id)) as events:
            job.output.write(f"{job.attempt}: \x1b[2J")
            while OutputData.of((await anext(events)).data).type != "write":
                pass
        if job.attempt == 1:
            raise ValueError("a planned failure")

    async with working(endpoint, retried) as client:
        handle = await client.submit(retried)
        arguments = "job", "follow", "chat", str(handle.id), "-e", endpoint
        shown = await trio.to_thread.run_sync(run_on_terminal, *arguments)
    assert shown.splitlines()[-1] == r"2: \u001b[2J"
    assert "did not commit" in shown
