"""The node: Raft, state machine, protocol, client, command line, security, configuration."""

from typing import Final

from tremula.version import VERSION

__version__: Final = VERSION
