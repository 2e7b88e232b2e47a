"""The version of both distributions."""

from typing import Final

VERSION: Final = "0.10.0"
