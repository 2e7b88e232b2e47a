"""Format sizes for people."""


def format_size(size: int) -> str:
    """Format a number of bytes, rounded: `512 B`, `1.5 KiB`, `20.0 GiB`."""
    exponent = min(max(size.bit_length() - 1, 0) // 10, 4)
    return f"{size / 1024**exponent:.1f} {'KMGT'[exponent - 1]}iB" if exponent else f"{size} B"
