"""Read files that other processes are still appending to."""

from pathlib import Path


def complete_lines(path: Path) -> list[str]:
    """Return the lines that have their line break. A missing file has none.

    Even a single `write` becomes visible page by page, so the last line may be incomplete.
    """
    content = path.read_bytes() if path.exists() else b""
    return [line.decode() for line in content.split(b"\n")[:-1]]
