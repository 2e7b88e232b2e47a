"""Find the function or the definition for a job by its name."""

from collections.abc import Iterable

from tremula.events.topics import compiled


def is_pattern(name: str) -> bool:
    return "*" in name or ">" in name


class Routes[T]:
    """Values by a job's exact name, else by the first pattern that matches, else by None."""

    def __init__(self, routes: Iterable[tuple[str | None, T]]) -> None:
        """Raises ValueError if a name occurs twice."""
        self.by_name: dict[str | None, T] = {}
        for name, value in routes:
            if name in self.by_name:
                raise ValueError(f'two functions handle the job "{name}": give one another `name`')
            self.by_name[name] = value
        self._patterns = [(compiled(name), value) for name, value in self.by_name.items() if name]

    def find(self, name: str) -> T | None:
        """Look up the exact name, then the patterns in order, then the default. Hot path."""
        if name in self.by_name:
            return self.by_name[name]
        for pattern, value in self._patterns:
            if pattern.matches(name):
                return value
        return self.by_name.get(None)
