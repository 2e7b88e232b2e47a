"""`run.add_tags`, in workers."""

from typing import Any

import pytest

from tests.tremula.workflows.workers import LONG, fails, suspended, working
from tremula import BlockingRun, Run, workflow
from tremula.limits.events import JOB_TAGS_MAX


async def tags_of(handle: Any) -> list[str]:
    return list((await handle.timeline())["tags"])


async def test_a_deploy_may_add_and_remove_the_call(endpoint: str) -> None:
    """Tags stay, and are no entries. The look ahead for a patch stores none of its placeholders."""
    deploy = 1

    @workflow("tags-deploy")
    async def flow(run: Run) -> None:
        payment = await run.step("charge", lambda: "pay_1")
        if deploy == 1:
            run.add_tags("removed")
        else:
            run.add_tags(payment)
            is_patched = await run.patched("invoice")
            invoice = await run.step("invoice", lambda: "inv_1")
            run.add_tags(invoice, f"patched {is_patched}")
        await run.wait_for_signal("go")
        run.add_tags("last")

    async with working(endpoint, flow) as client:
        handle = await client.start_workflow(flow, tags=["given"])
        await suspended(handle)
        assert await tags_of(handle) == ["given", "removed"]
        deploy = 2
        await handle.signal("go")
        await handle.wait(timeout=LONG)
        assert await tags_of(handle) == [
            "given", "inv_1", "last", "patched False", "pay_1", "removed",
        ]  # fmt: skip
        assert not any(entry["warning"] for entry in (await handle.timeline())["entries"])


async def test_too_many_tags_only_warn(endpoint: str, caplog: pytest.LogCaptureFixture) -> None:
    """The first attempt and a replay refuse the same call, and tags outlast a restart."""
    given = [f"given {number:02}" for number in range(JOB_TAGS_MAX - 1)]

    @workflow("tags-limit")
    def flow(run: BlockingRun, is_first: bool) -> str:
        if not is_first:
            return "done"
        run.add_tags("x", "y")
        run.add_tags("z")
        run.wait_for_signal("go")
        run.restart(False)

    async with working(endpoint, flow) as client:
        handle = await client.start_workflow(flow, True, tags=given)
        await suspended(handle)
        await handle.signal("go")
        assert await handle.wait(timeout=LONG) == "done"
        assert await tags_of(handle) == [*given, "z"]
    assert caplog.text.count("a run has at most 16 tags") == 2


async def test_a_failed_run_has_its_tags(endpoint: str) -> None:
    """An invalid call ends the run with its reason."""

    @workflow("tags-invalid", max_attempts=1)
    async def flow(run: Run, case: str) -> None:
        if case == "in a step":
            await run.step("tag", run.add_tags, "a")
        invalid: dict[str, Any] = {"number": 42, "empty": ""}
        run.add_tags(invalid.get(case, case))
        raise OSError("broken")

    async with working(endpoint, flow) as client:
        for case, error, tags in (
            ("valid", "broken", ["valid"]),
            ("number", "run.add_tags: expected each tag as a string, got int", []),
            ("empty", "run.add_tags: expected a tag of 1 to 256 bytes, got 0", []),
            ("in a step", "run.add_tags: a step cannot use the run", []),
        ):
            handle = await client.start_workflow(flow, case)
            await fails(handle, error)
            assert await tags_of(handle) == tags
