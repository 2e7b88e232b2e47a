"""A node's decisions about one `@hook`, for the fake cluster. Pure code, no I/O."""

from hooks.configuration.definition import HandlerType
from hooks.configuration.handlers import parse_handler
from hooks.routing import Verdict, decide_filter
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.marks import Mark


class OfflineHook:
    """Implements `tremula.testing.fake_hooks.NodeRules`."""

    def __init__(self, name: str, mark: Mark) -> None:
        """Raises ValueError if a node with the default limits would refuse the hook."""
        table = {**mark.options, "name": name, "pattern": mark.pattern, "handler_id": name}
        handler, problems = parse_handler({**table, "type": HandlerType.IN_PROCESS.value})
        if handler is None:
            raise ValueError(f"{name}: {'; '.join(map(str, problems))}")
        self._handler = handler

    def passes_filter(self, delivery: Delivery) -> bool:
        """Raises ValueError if the filter cannot be evaluated."""
        decision = decide_filter(self._handler, delivery)
        if decision.kind is Verdict.ERROR:
            raise ValueError(f"filter: {decision.detail}")
        return decision.matches
