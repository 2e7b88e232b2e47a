"""Find the function of a `HookGroup` that gets an event."""

from collections.abc import Iterable

from tremula.events.topics import validate_pattern
from tremula.jobs.routes import Routes
from tremula.runtime.runner.protocol import RouteKey


class Dispatch:
    """Chooses among the functions of each group, by topic."""

    def __init__(self, functions: Iterable[tuple[str | None, tuple[str, str] | None]]) -> None:
        """Each function is the `names` and the `in_group` of a `Handler`."""
        groups: dict[RouteKey, dict[str, RouteKey]] = {}
        for name, in_group in functions:
            if in_group is not None:
                group, pattern = in_group
                routes = groups.setdefault((None, group), {})
                if not validate_pattern(pattern):  # otherwise the cluster refuses the group
                    routes[pattern] = None, name
        self.groups = {route: Routes(each.items()) for route, each in groups.items()}

    def route_of(self, route: RouteKey, topic: str) -> RouteKey:
        """Return the route of a group's function for a topic, or else `route`. Hot path."""
        group = self.groups.get(route)
        return route if group is None else group.find(topic) or route
