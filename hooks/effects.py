"""The former name of `tremula.effects`."""

from tremula.effects import *  # noqa: F403
