"""Rendering in worker processes: one revision per result, and bounded time and memory."""

import os
from collections.abc import Collection
from contextlib import aclosing

import pytest
import trio

from hooks.limits import DEFAULT_LIMITS
from hooks.templates.renderer import TemplateRenderer
from hooks.templates.store import KEY, Query, RenderError, Store, View

pytestmark = pytest.mark.slow


class BusyStore(Store):
    """A store in which every key changes between any two reads."""

    def __init__(self) -> None:
        self.revision = 0
        self.followed: list[Query] = []

    async def read(self, queries: Collection[Query]) -> View:
        self.revision += 1
        return {query: [(query.argument, b"%d" % self.revision)] for query in queries}

    def follow_only(self, queries: Collection[Query]) -> None:
        self.followed = [*queries]


async def test_renders_are_consistent_and_bounded() -> None:
    """Keys that were discovered one by one are read again together. A template that exceeds a
    limit fails, and does not affect the next one."""
    store = BusyStore()
    renderer = TemplateRenderer(trio.lowlevel.open_process, os.environ, DEFAULT_LIMITS)

    async def render(source: str, timeout_ms: int = 30_000) -> bytes:
        return await renderer.render("t", store, timeout_ms, source.encode())

    async with aclosing(renderer):
        assert await render('{{ key("a") == key("b") }}') == b"True"
        await render('{{ key("b") }}')
        assert store.followed == [Query(KEY, "b")]
        with pytest.raises(RenderError, match="too much memory"):
            await render('{{ ("x" * 2**30) | length }}')
        with pytest.raises(RenderError, match="more than 1000 reads"):
            await render("{% for n in range(1001) %}{{ key(n | string) }}{% endfor %}")
        with pytest.raises(RenderError, match="not rendered within 50 ms"):
            await render("{{ 9 ** (9 ** 9) }}", 50)
        assert await render("ok") == b"ok"


async def test_a_set_has_the_same_order_in_every_worker() -> None:
    """Otherwise a restart would change the file and cause a reload."""
    source = b'{{ (dict.fromkeys("abcdefghijklmnop").keys() - []) | join }}'
    results = set()
    for seed in "12":
        environment = {**os.environ, "PYTHONHASHSEED": seed}
        renderer = TemplateRenderer(trio.lowlevel.open_process, environment, DEFAULT_LIMITS)
        async with aclosing(renderer):
            results.add(await renderer.render("t", BusyStore(), 30_000, source))
    assert len(results) == 1
