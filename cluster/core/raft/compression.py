"""Compress the chunks of a snapshot (ADR 0090). Pure code."""

from compression import zstd
from typing import Final

_CHUNK_BYTES_MAX: Final = 4 << 20  # the highest `snapshot_chunk_bytes`


def compress(data: bytes) -> bytes:
    return zstd.compress(data, level=1)


def decompress(data: bytes) -> bytes | None:
    """Return None if the chunk is damaged or too large."""
    decompressor = zstd.ZstdDecompressor()
    try:
        chunk = decompressor.decompress(data, _CHUNK_BYTES_MAX + 1)
    except zstd.ZstdError:
        return None
    return chunk if decompressor.eof else None
