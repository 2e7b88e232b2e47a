"""Planted bugs in etcd's watches and revisions."""

from cluster.core.machine.key_history import history
from cluster.features.etcd import operations
from cluster.features.etcd.range_index import RangeIndex
from cluster.features.etcd.watch_stream import StreamedWatch, WatchStream
from cluster.features.etcd.watches import Watch
from tests.simulation.mutants.lease_mutants import CALM
from tests.simulation.mutants.mutant import Mutant, edit
from tremula.client.api.events import etcd_watch

ETCD = {**CALM, "workloads": ("etcd",), "think_s": 0.05}
FAULTS = {**ETCD, "faults": {"crash": 1.0}, "fault_rate": 2.0}
WRONG_CHANGES = "the watch of .* got up to"

ETCD_MUTANTS = [
    Mutant(
        edit("a_write_wakes_only_the_nearest_range", RangeIndex.find, "< started - ended", "< 1"),
        WRONG_CHANGES, pinned=ETCD,
    ),
    Mutant(
        edit("a_lagging_watch_skips_ahead", StreamedWatch.wake, "self not in self.stream.lagging",
             "True"),
        WRONG_CHANGES, pinned=ETCD,
    ),
    Mutant(
        edit("progress_overtakes_changes", WatchStream.pump, " and not self.lagging:", ":"),
        f"{WRONG_CHANGES}|went back", pinned=ETCD,
    ),
    Mutant(
        edit("a_reconnect_repeats_a_revision", etcd_watch.WatchStream.take_events,
             "revision + 1", "revision"),
        WRONG_CHANGES, pinned=FAULTS,
    ),
    Mutant(
        edit("a_watch_ignores_compaction", Watch.read, "< bounds.intact_from", "< 0"),
        WRONG_CHANGES, pinned=ETCD,
    ),
    Mutant(
        edit("a_watch_ignores_its_credits", WatchStream._send, "self._credits -= size", "pass"),
        "a watcher that does not read holds", pinned=ETCD,
    ),
    Mutant(
        edit("a_read_splits_a_transaction", history.read, "operation != changes[-1].operation",
             "revision != changes[-1].revision"),
        "got a transaction in two responses", pinned=ETCD,
    ),
    Mutant(
        edit("a_transaction_has_many_revisions", history.Recorder.record, "self.shared or ", ""),
        "a transaction has revision|the keys at revision", pinned=ETCD,
    ),
    Mutant(
        edit("compaction_deletes_its_own_revision", operations.trim, "shared < :floor",
             "shared <= :floor"),
        f"{WRONG_CHANGES}|was compacted to", pinned=ETCD,
    ),
]  # fmt: skip
