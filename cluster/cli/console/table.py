"""Lay out tables for a terminal.

Values never wrap, so that they can be copied. A long value shifts the rest of its own row. Columns
listed in `briefs` are truncated to the available width.
"""

from collections.abc import Collection, Sequence
from typing import Final

GAP: Final = "  "
ALIGNED_MAX: Final = 40  # a longer value would widen the column for all rows
BRIEF_MIN: Final = 20  # text truncated to less than this is useless

Rows = Sequence[Sequence[str]]  # the header row comes first


def columns_that_fit(rows: Rows, briefs: Collection[int], terminal_width: int) -> int:
    """Return how many columns fit side by side, at least one."""
    taken = 0
    for number, width in enumerate(_widths(rows, briefs)):
        taken += min(width, BRIEF_MIN) if number in briefs else width
        if taken > terminal_width and number:
            return number
        taken += len(GAP)
    return len(rows[0])


def aligned(rows: Rows, briefs: Collection[int], terminal_width: int) -> list[str]:
    """Return one line per row, with aligned columns and right-aligned numbers."""
    widths = _widths(rows, briefs)
    for number in briefs:
        others = sum(widths) - widths[number] + len(GAP) * (len(widths) - 1)
        widths[number] = min(widths[number], max(BRIEF_MIN, terminal_width - others))
    numeric = [
        all(text.replace(".", "").isdigit() or text == "-" for text in texts) and {*texts} != {"-"}
        for _, *texts in zip(*rows, strict=True)
    ]
    lines = []
    for row in rows:
        cells = []
        for number, text in enumerate(row):
            if number in briefs:
                text = _truncate(text, widths[number])
            blank = " " * (widths[number] - width_of(text))
            cells.append(blank + text if numeric[number] else text + blank)
        lines.append(GAP.join(cells).rstrip())
    return lines


def width_of(text: str) -> int:
    """Return the width of a string in terminal cells. Wide characters take two."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len  # slow to import, and rarely needed

    return cell_len(text)


def _widths(rows: Rows, briefs: Collection[int]) -> list[int]:
    found = []
    for number, (title, *texts) in enumerate(zip(*rows, strict=True)):
        widths = [width_of(text) for text in texts]
        most = max(widths, default=0) if number in briefs else ALIGNED_MAX
        found.append(max(len(title), *(width for width in widths if width <= most), 0))
    return found


def _truncate(text: str, width: int) -> str:
    if width_of(text) <= width:
        return text
    while width_of(text) >= width:
        text = text[:-1]
    return f"{text}…"
