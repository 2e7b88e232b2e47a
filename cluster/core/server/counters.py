"""Counters of the client port, which the node exports as metrics."""

from typing import Final

from tremula.errors import LimitExceeded, Overloaded, TremulaError

LIMIT: Final = "limit_"  # prefix of the counters of requests that hit a limit


class Counters(dict[str, int]):
    """Counts by name: `stranger_*`, `violations`, `timeouts`, `stalls`, `faults`, `reads_*` and
    `limit_*`."""

    def add(self, name: str, amount: int = 1) -> None:
        self[name] = self.get(name, 0) + amount

    def add_limit_hit(self, error: TremulaError, request: str = "") -> None:
        """Count `error` under the name of its limit, if it has one. The limits of the state machine
        have no names, so they are counted under the name of the request."""
        if isinstance(error, LimitExceeded):
            self.add(LIMIT + error.limit)
        elif isinstance(error, Overloaded):
            self.add(LIMIT + error.queue)
        elif error.code == "limit_exceeded":
            self.add(LIMIT + request)
        elif error.code == "idempotency_keys_full":
            self.add(LIMIT + "idempotency_bytes_max")
