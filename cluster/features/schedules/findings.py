"""The finding that nodes and a team's `cluster doctor` share."""

from cluster.core.system.findings import Finding


def refused_declaration(name: str, reason: str) -> Finding:
    remedy = "Correct `schedule` in the function's decorator, and deploy it."
    return Finding("schedules", "problem", f"{name} was refused: {reason}", remedy)
