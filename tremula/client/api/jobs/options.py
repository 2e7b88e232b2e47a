"""The argument types of `Client.work`."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypedDict

from tremula.values.units import Duration

Function = Callable[..., Any]
Functions = Function | Sequence[Function] | Mapping[str, Function]


class Working(TypedDict, total=False):
    """Options of `work`."""

    concurrency: int  # the number of concurrent jobs; default 1
    worker: str | None  # a name for this process
    grace: Duration  # time to finish after a cancellation or shutdown; default "5s"
    callbacks: bool  # whether to run `@on_startup` and `@on_shutdown`; default True
