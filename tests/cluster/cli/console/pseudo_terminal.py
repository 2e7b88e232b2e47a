"""Run commands on a pseudo-terminal, and find the control characters in their output."""

import io
import os
import pty
import re
import unicodedata
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr, redirect_stdout, suppress

from cluster.cli.app import app

OUR_SEQUENCES = re.compile(r"\r?\x1b\[([\d;]*m|\?25[hl]|2K|1A)")  # colours, progress displays


def controls_in(text: str) -> set[str]:
    """Return the characters that could change what a terminal shows, by Unicode's own tables."""
    overrides = ("LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI")
    return {
        each
        for each in text.replace("\r\n", "\n")
        if unicodedata.category(each) == "Cc" or unicodedata.bidirectional(each) in overrides
    } - {"\n", "\t"}


def on_terminal(write: Callable[[io.TextIOWrapper], object]) -> str:
    """Call `write` with a pseudo-terminal, and return what arrives there."""
    reader, writer = pty.openpty()

    def read() -> bytes:
        data = b""
        with suppress(OSError):  # Linux reports the end of the output as EIO
            while chunk := os.read(reader, 65_536):
                data += chunk
        os.close(reader)
        return data

    with ThreadPoolExecutor(1) as pool:
        received = pool.submit(read)
        with open(writer, "w", encoding="utf-8", errors="surrogateescape") as terminal:
            write(terminal)
        return received.result().decode().replace("\r\n", "\n")


def run_on_terminal(*arguments: str) -> str:
    """Run a command on a terminal, check that its output is harmless, and return it."""

    def command(terminal: io.TextIOWrapper) -> None:
        with redirect_stdout(terminal), redirect_stderr(terminal), suppress(SystemExit):
            app(list(arguments))

    text = OUR_SEQUENCES.sub("", on_terminal(command))
    assert controls_in(text) == set(), (arguments, text)
    return text
