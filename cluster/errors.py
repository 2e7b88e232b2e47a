"""The former name of `tremula.errors`."""

from tremula.errors import *  # noqa: F403
