"""The version of the distribution, in a module that imports nothing else of `cluster`."""

from typing import Final

VERSION: Final = "0.4.0"
