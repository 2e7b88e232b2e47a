"""The token that a client presents: fixed, or renewed from a file or a function."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tremula.client.connection.options import ClientOptions
from tremula.errors import explain
from tremula.lazy_imports import trio
from tremula.values.encoding import NotText, decode_secret

log = logging.getLogger("tremula.client")


def read_token(path: str | os.PathLike[str]) -> str:
    """Read a token file, tolerating a byte-order mark, a newline and PowerShell's encoding.

    Raises ValueError.
    """
    try:
        words = decode_secret(Path(path).read_bytes()).split()
    except (OSError, NotText) as error:
        reason = getattr(error, "strerror", None) or "not a text file"
        raise ValueError(f"{path}: {reason}") from None
    if len(words) != 1:
        raise ValueError(f"{path}: expected exactly one token")
    return words[0]


class TokenSource:
    """Provides the token for each connection attempt."""

    def __init__(self, options: ClientOptions) -> None:
        self.problem = ""  # why the last renewal failed
        self.token: str | None = None
        self._renew: Callable[[], object] | None = None
        if options.token_file is not None:
            self._renew = partial(read_token, Path(options.token_file).absolute())
        elif callable(options.token):
            self._renew = options.token
        else:
            self.token = options.token

    @property
    def is_renewable(self) -> bool:
        """Whether a later attempt may get another token."""
        return self._renew is not None

    def renew(self) -> None:
        """Update `token`. This blocks for as long as the file or the function does.

        On failure, set `problem` and keep the previous token, which may still be valid.
        """
        if self._renew is None:
            return
        try:
            token = self._renew()
            if not (isinstance(token, str) and token.strip()):
                raise TypeError("the token function must return a non-empty string")
        except Exception as error:
            problem = f"cannot get a token: {explain(error)}"
            if self.token is not None and not self.problem:
                log.warning("%s; using the previous one", problem)
            self.problem = problem
        else:
            self.token, self.problem = token.strip(), ""

    async def current(self) -> str | None:
        """Renew the token without blocking trio, and return it."""
        if self.is_renewable:
            await trio.to_thread.run_sync(self.renew, abandon_on_cancel=True)
        return self.token
