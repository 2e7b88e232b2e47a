"""The argument types of `Client.work` and `Client.hook_worker`."""

from collections.abc import Callable, Sequence
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, TypedDict

from tremula.values.units import Duration

if TYPE_CHECKING:
    from tremula.runtime.api.hook_group import HookGroup

Function = Callable[..., Any]
Functions = Sequence[Function]
type HookSource = Function | HookGroup | ModuleType


class DefaultConcurrency(int):
    """A worker's concurrency that the user has not chosen, so async jobs keep their own limit."""


ONE_BY_DEFAULT: Final = DefaultConcurrency(1)


class HookWorking(TypedDict, total=False):
    """Options of `hook_worker`."""

    grace: Duration  # time for running hooks to finish at the end of the block; default "5s"
    # The longest wait for the cluster. The block then begins anyway, and the hooks keep connecting.
    # The cluster's refusals are logged, not raised.
    background_after: Duration | None
    callbacks: bool  # whether to run `@on_startup` and `@on_shutdown`; default True


class Working(TypedDict, total=False):
    """Options of `work`."""

    concurrency: int  # concurrent jobs; default 1, unless `async_concurrency` applies
    worker: str | None  # a name for this process
    grace: Duration  # time to finish after a cancellation or shutdown; default "5s"
    callbacks: bool  # whether to run `@on_startup` and `@on_shutdown`; default True
