"""Each fast path of the state machine has the outcome of its plain path, and a bug in it shows."""

import apsw
import pytest

from cluster.core.machine import kv, publishing, transactions
from cluster.core.machine.key_history.deferred import DeferredValues
from cluster.core.machine.machine import Machine
from cluster.core.machine.sessions import Sessions
from cluster.features.etcd import txn as etcd
from pubsub.apply import Apply
from pubsub.consumer_groups import competing_settle
from pubsub.event_summaries import SummaryCache
from pubsub.group_state.competing_tables import CompetingGroup
from pubsub.group_state.queue import Queue
from simulation.fast_paths.comparison import check_fast_paths
from simulation.violation import Violation
from tests.simulation.mutants.mutant import Plant, edit
from tests.simulation.mutants.variation_mutants import a_rollback_keeps_the_cache

pytestmark = pytest.mark.slow
SEEDS_MAX = 200
PLANTS = [
    edit("a_bulk_put_keeps_the_ttl", kv.put_each, "expires_ms is not None or ", ""),
    edit("a_bulk_put_skips_hooks_on_keys", kv.put_each, "key.startswith(fed_prefixes)", "False"),
    edit("a_bulk_put_keeps_the_lease", kv.put_each, "lease is not None or ", ""),
    edit("a_bulk_put_skips_the_history", kv.put_each, "apply.history is not None or ", ""),
    edit("a_bulk_put_ignores_capture_rules", kv.put_each, " or apply.capture is not None", ""),
    edit("a_bulk_put_ignores_options", kv.put_each, " or item.count(None) != len(item) - 2", ""),
    edit("a_series_is_free", Machine._run_each, "apply.quotas and apply.is_metered", "False"),
    edit("a_series_is_always_new", Sessions.is_next_seq, "seq == window.newest + 1", "True"),
    edit("a_bulk_publish_drops_headers", publishing._are_plain, "headers is not None", "False"),
    edit("a_bulk_publish_misplaces_its_topic", publishing.publish_plain,
         "published[item[0]] = revision", "published[item[0]] = first"),
    edit("a_failed_txn_publishes", transactions.txn, "events and succeeded", "events"),
    edit("conditional_puts_get_no_savepoint", transactions._may_be_rejected, "<= 4", "<= 6"),
    edit("an_etcd_put_is_rejected_too_late", etcd._Transaction._put,
         "stored = kv.store(", "kv.remove(apply, name); stored = kv.store("),
    a_rollback_keeps_the_cache,
    edit("a_deleted_key_stays_cached", kv.remove, "apply.rows.pop(key, None)", "pass"),
    edit("a_deferred_value_is_cut", DeferredValues.write, "rest.pop(revision)",
         "rest.pop(revision)[1:]"),
    edit("all_events_share_their_terms", Apply._track_terms,
         "_MIXED if self.packed_events else terms", "terms"),
    edit("a_nack_counts_as_an_ack", competing_settle._plain_acks,
         'verdicts.count("ack") != len(items)', "False"),
    edit("a_bulk_ack_blocks_its_key", CompetingGroup.complete_all,
         "order_key is not None", "False"),
    edit("a_bulk_ack_counts_one_job", Queue.complete_all, "len(events)", "1"),
    edit("a_cached_summary_is_cut", SummaryCache.of_batch,
         "size_bytes] = found", "size_bytes] = [None] * len(found)"),
]  # fmt: skip


def check_seeds(count: int) -> None:
    for seed in range(count):
        check_fast_paths(seed)


@pytest.mark.parametrize("seeds", [10, pytest.param(1_000, marks=pytest.mark.full)])
def test_fast_paths_change_no_outcome(seeds: int) -> None:
    """Results, events, served keys and all tables are equal."""
    check_seeds(seeds)


@pytest.mark.parametrize("plant", PLANTS)
def test_a_planted_bug_fits_the_code(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    """Planting fails if the line that it replaces has changed."""
    plant(monkeypatch)


@pytest.mark.full
@pytest.mark.parametrize("plant", PLANTS)
def test_a_bug_in_a_fast_path_is_caught(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    """The generated operations reach the path, and the case that it must leave to the plain one."""
    plant(monkeypatch)
    with pytest.raises((Violation, apsw.ConstraintError)):
        check_seeds(SEEDS_MAX)
