"""The signals of supervised processes. Windows lacks them, but needs the rest of `protocol`."""

import signal
from typing import Final

STOP_SIGNAL: Final = signal.SIGUSR1
SUPERVISORS_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
"""The other processes ignore these, which service managers and `pkill` send to all of them."""
