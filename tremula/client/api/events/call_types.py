"""The options of `call`, and the overloads from which type checkers get its payload and result."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeVar, Unpack, overload

from tremula.client.api.requesting import TimeoutOptions
from tremula.effects import Effects, WithEffects

P = TypeVar("P")
R = TypeVar("R")
Hook = Callable[[Any, P], R] | Callable[[Any], R]


class CallOptions(TimeoutOptions, total=False):
    """Options of a call, in addition to `TimeoutOptions`."""

    key: str | None  # the calls and events of one key are handled in order
    topic: str | None  # required unless the function or the handler has exactly one
    idempotency_key: str | None  # a call that repeats it gets the first one's result or refusal
    content_type: str | None  # the media type of the payload
    headers: dict[str, str] | None  # metadata for the hook


class AsyncCallTypes:
    """The overloads for asyncio and trio."""

    if TYPE_CHECKING:

        @overload
        async def call(
            self, hook: str, payload: object = ..., **options: Unpack[CallOptions]
        ) -> Any: ...
        @overload
        async def call(
            self,
            hook: Hook[P, Effects | Awaitable[Effects | None] | None],
            payload: P = ...,
            **options: Unpack[CallOptions],
        ) -> None: ...
        @overload
        async def call(
            self,
            hook: Hook[P, WithEffects[R] | Awaitable[WithEffects[R]]],
            payload: P = ...,
            **options: Unpack[CallOptions],
        ) -> R: ...
        @overload
        async def call(
            self, hook: Hook[P, Awaitable[R]], payload: P = ..., **options: Unpack[CallOptions]
        ) -> R: ...
        @overload
        async def call(
            self, hook: Hook[P, R], payload: P = ..., **options: Unpack[CallOptions]
        ) -> R: ...
        async def call(self, *args: Any, **options: Any) -> Any: ...


class BlockingCallTypes:
    """The overloads for blocking code."""

    if TYPE_CHECKING:

        @overload
        def call(self, hook: str, payload: object = ..., **options: Unpack[CallOptions]) -> Any: ...
        @overload
        def call(
            self,
            hook: Hook[P, Effects | Awaitable[Effects | None] | None],
            payload: P = ...,
            **options: Unpack[CallOptions],
        ) -> None: ...
        @overload
        def call(
            self,
            hook: Hook[P, WithEffects[R] | Awaitable[WithEffects[R]]],
            payload: P = ...,
            **options: Unpack[CallOptions],
        ) -> R: ...
        @overload
        def call(
            self, hook: Hook[P, Awaitable[R]], payload: P = ..., **options: Unpack[CallOptions]
        ) -> R: ...
        @overload
        def call(self, hook: Hook[P, R], payload: P = ..., **options: Unpack[CallOptions]) -> R: ...
        def call(self, *args: Any, **options: Any) -> Any: ...
