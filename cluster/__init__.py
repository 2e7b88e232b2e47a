"""The node and its features, the gateways and the command line. The client is in `tremula`."""

from typing import Final

from tremula.version import VERSION

__version__: Final = VERSION
