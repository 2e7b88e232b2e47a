"""The annotations for the context of an async function. They differ only for type checkers."""

from typing import TYPE_CHECKING, Any

from tremula.runtime.api.context import HookContext
from tremula.runtime.calls.context import JobContext

if TYPE_CHECKING:
    from tremula.runtime.api.async_store import AsyncStore
    from tremula.runtime.api.client_types import AsyncClient

    class AsyncHookContext(HookContext):
        """A `HookContext` whose store and client are awaited."""

        @property
        def store(self) -> AsyncStore: ...  # type: ignore[override]
        @property
        def client(self) -> AsyncClient: ...  # type: ignore[override]

    class AsyncJobContext(AsyncHookContext, JobContext):  # type: ignore[misc]
        """A `JobContext` whose store and client are awaited."""

    class RunContext(AsyncJobContext):
        """The context of an async workflow, whose store blocks in its sync steps."""

        @property
        def store(self) -> Any: ...

else:
    AsyncHookContext = HookContext
    AsyncJobContext = JobContext
    RunContext = JobContext
