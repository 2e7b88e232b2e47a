"""The workflows and signals of the map.

No definition says that a job function is a workflow, so it counts as one once it has a run with a
journal, or has got a signal.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator

import apsw

from cluster.core.machine.access.grants import Need
from cluster.features.handlers.views.graph import Vertex
from cluster.features.handlers.views.viewer import Viewer
from cluster.features.workflows.recent_signals import RecentSignal
from hooks.configuration.definition import HandlerDefinition
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import MAP_EVENTS_MAX, MAP_NODES_MAX, MAP_OUTPUTS_MAX

Workflows = dict[tuple[str, str], Vertex]  # by queue and name


def find_workflows(
    state: apsw.Connection,
    viewer: Viewer,
    definitions: Iterable[HandlerDefinition],
    signals: list[RecentSignal],
) -> Workflows:
    """Return the visible workflows of the newest runs and of these signals."""
    rows = state.execute(
        "SELECT DISTINCT g.name, j.name FROM (SELECT id FROM workflow_runs ORDER BY 1 DESC LIMIT ?)"
        " CROSS JOIN jobs AS j USING(id) CROSS JOIN consumer_groups AS g ON g.id = j.group_id",
        (MAP_EVENTS_MAX,),
    )
    names = {(group.removeprefix(QUEUE_PREFIX), name) for group, name in rows}
    names |= {(each.queue, each.workflow) for each in signals}
    visible = sorted((queue, name) for queue, name in names if viewer.sees_queue(queue))
    runners = {(each.queue, each.job.text): each.name for each in definitions if each.job}
    return {
        (queue, name): Vertex("workflow", f"{queue}/{name}", runner=runners.get((queue, name)))
        for queue, name in visible[:MAP_NODES_MAX]
    }


def signal_vertices(
    viewer: Viewer, workflows: Workflows, signals: list[RecentSignal]
) -> Iterator[tuple[RecentSignal, Vertex, Vertex]]:
    """Yield each visible signal with its own vertex and that of its workflow.

    Names may contain data. So they need `jobs.read`, and all but the first few share a vertex.
    """
    readable = {queue for queue, _ in workflows if viewer.allows(Need("jobs.read", queue))}
    shown: defaultdict[Vertex, set[str]] = defaultdict(set)
    for signal in signals:
        workflow = workflows.get((signal.queue, signal.workflow))
        if workflow is None:
            continue
        names = shown[workflow]
        if signal.queue in readable and len(names) < MAP_OUTPUTS_MAX:
            names.add(signal.name)
        name = signal.name if signal.name in names else ""
        yield signal, Vertex("signal", workflow.name, name), workflow
