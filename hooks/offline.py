"""A node's decisions about one `@hook` or group, for the fake cluster. Pure code, no I/O."""

from hooks.configuration.definition import HandlerType
from hooks.configuration.handlers import parse_handler
from hooks.routing import RoutingVerdict, decide_filter, view_warning
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.hook_group import options_of
from tremula.runtime.api.marks import Mark


class OfflineHook:
    """Implements `tremula.testing.fake_policy.NodeRules`."""

    def __init__(self, name: str, mark: Mark) -> None:
        """Raises ValueError if a node with the default limits would refuse the hook."""
        is_group = mark.group is not None
        table = options_of(mark.group) if is_group else {**mark.options, "pattern": mark.pattern}
        table |= {"name": name, "handler_id": name, "type": HandlerType.IN_PROCESS.value}
        handler, problems = parse_handler(table, is_decorated=True, is_group=is_group)
        if handler is None:
            raise ValueError(f"{name}: {'; '.join(map(str, problems))}")
        self._handler = handler

    def passes_filter(self, delivery: Delivery) -> bool:
        """Raises ValueError if the filter cannot be evaluated."""
        decision = decide_filter(self._handler, delivery)
        if decision.kind is RoutingVerdict.ERROR:
            raise ValueError(f"filter: {decision.detail}")
        return decision.matches

    def filter_warning(self) -> str | None:
        return view_warning(self._handler)
