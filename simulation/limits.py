"""Limits that a seed shrinks, so that a short run fills caches, splits batches and has backlogs.

A name is `module:CONSTANT` in the module that reads it, `module:Class.parameter` for a default of a
constructor, or a key of the node's configuration. No value may change what the product guarantees.
"""

import inspect
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import cache
from importlib import import_module
from pkgutil import walk_packages
from random import Random
from typing import Any

from cluster.core.config import NodeConfig

Choices = Mapping[str, tuple[int, ...]]

RAFT_LIMITS: Choices = {
    "raft.entry_operations_max": (1, 3),
    "cluster.core.raft.leader:CATCH_UP_ENTRIES_MAX": (16,),
    "cluster.core.raft.core:STEP_BYTES_MAX": (200, 1_000),
    "cluster.core.raft.core:UNAPPLIED_ENTRIES_MAX": (8, 32),
    "cluster.core.raft.driver:APPLY_BYTES_MAX": (1, 300),
    "cluster.core.raft.driver:APPLY_ENTRIES_MAX": (1, 3),
    "cluster.core.raft.leader:BATCH_BYTES": (100, 1_000),
    "cluster.core.raft.leader:BATCH_ENTRIES": (2, 5),
    "cluster.core.raft.leader:DEFERRED_ENTRIES_MAX": (2,),
    "cluster.core.raft.replication:WINDOW_BYTES": (2_000, 8_000),
}
CORE_LIMITS: Choices = {
    **RAFT_LIMITS,
    "cluster.core.raft.proposals:PENDING_OPERATIONS_MAX": (2, 4),
}
NODE_LIMITS: Choices = {
    **RAFT_LIMITS,
    "raft.snapshot_chunk_bytes": (64 << 10,),
    "cluster.core.raft.sqlite_log:CHECKPOINT_PAGES": (50,),
    # the state machine
    "cluster.core.machine.apply_context:ROWS_MAX": (1, 4),
    "cluster.core.machine.key_history.history:_BUFFERED_BYTES_MAX": (1,),
    "cluster.core.machine.machine:UNCOMMITTED_ENTRIES_MAX": (8, 500),
    "cluster.core.machine.sessions:SESSION_IDLE_MS": (8_000,),
    "cluster.core.machine.sessions:SESSION_TOUCH_MS": (500,),
    "cluster.core.machine.sessions:SESSION_RESULTS_MIN": (32,),
    "cluster.core.machine.sessions:SESSION_RESULTS_SLACK": (1, 4),
    "cluster.core.machine.sessions:Sessions.windows_max": (1, 3),
    "cluster.core.machine.transactions:BULK_ITEMS_MIN": (1,),
    "cluster.core.storage.housekeeping:SWEEP_ROWS": (10,),
    # the event log and its readers
    "pubsub.consumer_groups.packing:PACKED_FROM_EVENTS": (1,),
    "pubsub.consumption:TOPIC_MATCHES_CACHED_MAX": (1,),
    "pubsub.event_summaries:EVENT_SUMMARIES_MAX": (1, 8),
    "pubsub.index.event_terms:RUN_EVENTS": (16,),
    "pubsub.log:SHARED_FROM_EVENTS": (1, 2),
    "pubsub.log:Tail.events_max": (1, 8),
    "pubsub.lookup:LOOKUP_BATCHES_MAX": (1,),
    "pubsub.reader_index:TOPIC_MATCHES_CACHED_MAX": (1,),
    # the client port
    "limits.client.events_per_turn": (2, 8),
    "cluster.core.server.consumption:SHARED_FROM_EVENTS": (2,),
    "cluster.core.server.reads:GETS_PER_WRITE": (1,),
    "cluster.core.server.streams:CHECKED_EVENTS_MAX": (2,),
    "cluster.core.server.streams:INLINE_EVENTS_MAX": (1,),
    "cluster.features.etcd.range_index:CACHED_SEGMENTS_MAX": (1,),
    # the hook service
    "cluster.features.handlers.key_rounds:KEY_ROUND_KEYS_MAX": (2, 7),
    "limits.hooks.attempts_in_flight_max": (4,),
    "limits.hooks.checkpoint_events": (2, 8),
    "limits.hooks.completed_ahead_max": (16,),
    "limits.hooks.partition_events_max": (8, 16),
    "limits.hooks.read_events_max": (2, 8),
    "limits.hooks.topics_cached_max": (1,),
    "hooks.execution.membership.agenda:TURN_LANES_MAX": (2,),
    "hooks.execution.membership.on_demand:JOINS_MAX": (1,),
    "hooks.execution.membership.on_demand:SHARED_AFTER_EVENTS": (2,),
    "hooks.execution.reading.reader:OFFERS_MAX": (4,),
    "hooks.execution.reading.reader:SKIPPED_MAX": (1,),
    "hooks.execution.membership.session:RESIDENT_JOINS_MAX": (2,),
    # comparisons of the stored rows
    "cluster.core.storage.comparison:PASS_EVERY_S": (4,),
    "cluster.core.storage.comparison:SLICE_BYTES": (5_000,),
    # admission: only a few writes fit into the window
    "cluster.core.server.write_queue:OPERATION_BYTES": (30_000,),
}


def draw_limits(random: Random, choices: Choices) -> dict[str, int]:
    """Shrink none, some or most of the limits, because one small limit can hide another."""
    share = random.choice([0.0, 0.25, 0.5, 0.75])
    return {
        name: random.choice(values) for name, values in choices.items() if random.random() < share
    }


@contextmanager
def overridden(values: Mapping[str, object]) -> Iterator[None]:
    """Set the names of modules during the block. Keys of the configuration are ignored."""
    _import_product()
    with ExitStack() as restore:
        for name, value in values.items():
            module, _, attribute = name.partition(":")
            if not attribute:
                continue
            owner: Any = import_module(module)
            if "." in attribute:
                class_name, parameter = attribute.split(".")
                owner = getattr(owner, class_name).__init__
                attribute = "__defaults__"
                value = _defaults_with(owner, parameter, value)
            restore.callback(setattr, owner, attribute, getattr(owner, attribute))
            setattr(owner, attribute, value)
        yield


@cache
def _import_product() -> None:
    """Import all of a node's modules. One that is first imported while a limit is shrunk could
    copy that value, and keep it for later runs."""
    for package in map(import_module, ("cluster.core", "cluster.features", "hooks", "pubsub")):
        for module in walk_packages(package.__path__, f"{package.__name__}."):
            with suppress(ModuleNotFoundError):  # it needs an extra
                import_module(module.name)


def _defaults_with(function: Any, parameter: str, value: object) -> tuple[object, ...]:
    defaults = list(function.__defaults__)
    names = inspect.getfullargspec(function).args[-len(defaults) :]
    defaults[names.index(parameter)] = value
    return tuple(defaults)


def configured(config: NodeConfig, limits: Mapping[str, int]) -> NodeConfig:
    """Set the keys of a configuration, also to values that a file may not request."""
    for name, value in limits.items():
        if ":" not in name:
            config = _replace_nested(config, name, value)
    return config


def _replace_nested(section: Any, path: str, value: object) -> Any:
    name, _, rest = path.partition(".")
    if rest:
        value = _replace_nested(getattr(section, name), rest, value)
    return replace(section, **{name: value})
