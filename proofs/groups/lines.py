"""The lines of Debian's package index as events: the key is the package that a line belongs to.

A package's lines stand in one file, and one task publishes a file from its beginning to its end:
the log must hold the lines of each key exactly once and in the order of the index.
"""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple
from zlib import crc32

from proofs.real_data.packages import PackageIndexNotFound

TOPIC: Final = "debian.line"
_NAME: Final = "Package:"


class Chain(NamedTuple):
    """The number of lines of one key, and a digest of their contents and order."""

    length: int = 0
    digest: bytes = b""

    def extended(self, line: bytes) -> Chain:
        """Return the chain extended by one line."""
        return Chain(self.length + 1, blake2b(self.digest + line, digest_size=12).digest())


@dataclass(slots=True, kw_only=True)
class InputSummary:
    """The input files, and a summary of their contents."""

    files: list[Path]
    chains: dict[str, Chain] = field(default_factory=dict)
    lines: int = 0
    size_bytes: int = 0


def keyed_lines(lines: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield each non-empty line with the name of its package."""
    key = ""
    for line in lines:
        text = line.rstrip("\n")
        if text.startswith(_NAME):
            key = text[len(_NAME) :].strip()
        if text.strip() and key:
            yield key, text


def write_lines(
    lines: Iterable[str], folder: Path, files: int, lines_max: int | None
) -> InputSummary:
    """Split the lines among files by key, each written as the key, a tab and the text."""
    paths = [folder / f"lines-{number}.tsv" for number in range(files)]
    written = InputSummary(files=paths)
    with ExitStack() as stack:
        streams = [stack.enter_context(path.open("wb")) for path in paths]
        for key, text in islice(keyed_lines(lines), lines_max):
            line = text.encode()
            streams[crc32(key.encode()) % files].write(b"%s\t%s\n" % (key.encode(), line))
            written.chains[key] = written.chains.get(key, Chain()).extended(line)
            written.lines += 1
            written.size_bytes += len(line)
    if not written.lines:
        raise PackageIndexNotFound("the index holds no line")
    return written
