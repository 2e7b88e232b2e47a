"""The effects under the import path of earlier releases. New programs import from `tremula`."""

from tremula.client.api.effects import *  # noqa: F403
