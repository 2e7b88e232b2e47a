"""The text form of lease ids: hexadecimal, as in etcdctl. JSON numbers cannot hold 63 bits."""

import re

from tremula.limits.events import INTEGER_MAX


def format_lease_id(lease_id: int) -> str:
    return f"{lease_id:016x}"


def parse_lease_id(text: str) -> int:
    """Parse a hexadecimal lease id. Raises ValueError."""
    if not re.fullmatch(r"[0-9a-fA-F]{1,16}", text) or not 0 < int(text, 16) <= INTEGER_MAX:
        raise ValueError(
            f"expected a hexadecimal lease id from 1 to {INTEGER_MAX:x}, got {text[:40]!r}"
        )
    return int(text, 16)
