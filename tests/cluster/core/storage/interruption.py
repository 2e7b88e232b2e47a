"""A replacement for a function, which interrupts its caller as Ctrl-C does."""


def interrupt(*arguments: object) -> None:
    raise KeyboardInterrupt
