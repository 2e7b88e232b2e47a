"""Capturing the output of handlers in the log."""

import trio
from trio.testing import MockClock, memory_stream_one_way_pair

from cluster.core.node.gateway import split_level
from hooks.handlers.output_capture import OutputForwarder
from hooks.limits import HookLimits
from tests.hooks.workbench import ListLog

LIMITS = HookLimits(host_log_bytes_per_second_max=4_096)


async def test_output_is_rate_limited_and_dropped_lines_are_counted(
    autojump_clock: MockClock,
) -> None:
    """Every line of a flood is either logged or counted as dropped, even if no output follows."""
    log = ListLog()
    printed = OutputForwarder(log, "host", LIMITS)
    sending, receiving = memory_stream_one_way_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(printed.forward, receiving, trio.Event())
        for _ in range(3):
            await sending.send_all(b"a line\n" * 1_000)
            await trio.sleep(0.1)
        printed.write("error", "and one more", {})
        await trio.sleep(2)
        counts = [int(str(fields.get("lines_left_out", 0))) for _, _, fields in log.lines]
        kept = counts.count(0)
        assert 10 < kept < 100
        assert kept + sum(counts) == 3_001
        printed.write("error", "calm again", {"a": 1})
        assert log.lines[-1] == ("error", "calm again", {"a": 1})
        await sending.aclose()


async def test_truncated_line_is_marked() -> None:
    """A line over the limit ends in an ellipsis, and a line of exactly the limit is unchanged."""
    log = ListLog()
    sending, receiving = memory_stream_one_way_pair()
    await sending.send_all(b"12345678\n123456789\n")
    await sending.aclose()
    await OutputForwarder(log, "host", HookLimits(host_log_line_bytes_max=8)).forward(
        receiving, trio.Event()
    )
    assert [fields["line"] for _, _, fields in log.lines] == ["12345678", "12345..."]


async def test_lines_of_the_gateway_keep_their_level() -> None:
    """A node that logs only warnings still shows refused webhooks and tracebacks."""
    log = ListLog()
    sending, receiving = memory_stream_one_way_pair()
    await sending.send_all(b"INFO GET /\nWARNING refused a webhook\nERROR failed\n  File x\n")
    await sending.aclose()
    await OutputForwarder(log, "host", LIMITS, "gateway", split_level).forward(
        receiving, trio.Event()
    )
    assert [(level, fields["line"]) for level, _, fields in log.lines] == [
        ("info", "GET /"),
        ("warning", "refused a webhook"),
        ("error", "failed"),
        ("error", "  File x"),
    ]
