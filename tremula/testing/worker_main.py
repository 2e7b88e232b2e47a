"""A `tremula-worker` that stops when its standard input closes, as when the tests are killed."""

import os
import signal
import threading

from tremula.worker.__main__ import main


def _stop_at_eof() -> None:
    os.read(0, 1)
    os.kill(os.getpid(), signal.SIGTERM)


if __name__ == "__main__":
    threading.Thread(target=_stop_at_eof, daemon=True).start()
    main()
