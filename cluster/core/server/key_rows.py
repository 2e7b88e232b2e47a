"""Remove the lease from key rows, for clients whose greeting lacks `reads_leases`."""

from typing import Any, Final

from tremula.requests import REQUESTS

_ITEMS: Final = 6

_WITH_RESULTS = {name for name, row in REQUESTS.items() if row.nests in ("branches", "request")}


def without_leases(name: str, result: Any) -> Any:
    """Return the result of a request with six items in each of its key rows."""
    if name == "get":
        return result and result[:_ITEMS]
    if name == "range":
        return _page(result)
    if name in _WITH_RESULTS:
        match result:
            case [bool(succeeded), list(results)]:
                return [succeeded, [_txn_result(each) for each in results]]
    return result


def _page(page: Any) -> list[Any]:
    return [[row[:_ITEMS] for row in page[0]], *page[1:]]


def _txn_result(result: Any) -> Any:
    match result:
        case [str(), *_]:
            return result[:_ITEMS]
        case [list(), bool()]:
            return _page(result)
    return result
