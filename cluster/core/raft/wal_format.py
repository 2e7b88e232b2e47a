"""The layout of SQLite's write-ahead files: https://sqlite.org/fileformat2.html#walformat."""

HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
SALTS = slice(16, 24)  # in the header of the file
