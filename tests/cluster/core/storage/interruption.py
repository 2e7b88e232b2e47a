"""A replacement for a function, which interrupts its caller as Ctrl-C does."""

from __future__ import annotations


def interrupt(*arguments: object) -> None:
    raise KeyboardInterrupt
