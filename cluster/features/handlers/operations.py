"""The operations that register handlers and change their cluster-wide settings."""

from typing import Any

from cluster.core.machine.apply_context import ApplyContext
from hooks import routing
from hooks.replicated import registering, settings
from tremula.values.rejection import Rejection


def register(apply: ApplyContext, node: Any, handlers: Any) -> list[Any] | Rejection:
    """`hook.register [node, handlers]`."""
    return apply.reject_non_member(node) or registering.register(apply, node, handlers)


def change_settings(apply: ApplyContext, values: Any, node: Any = None) -> list[Any] | Rejection:
    """`hook.settings [values, node]`. `node` is None if an operator sent it."""
    refused = None if node is None else apply.reject_non_member(node)
    if refused is not None:
        return refused
    result = settings.change(apply, values, node)
    if node is None and not isinstance(result, Rejection):  # files are not audited
        changed = [name for name, _, became in result if became == settings.SET]
        if changed:
            apply.audit("hook.settings", ", ".join(changed), result)
    apply.is_published = routing.topic_filter(settings.publish_topics(apply.connection))
    return result
