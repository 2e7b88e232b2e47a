"""A conflict, together with each other thing that can happen to an event."""

from dataclasses import replace

from hooks.execution.events.states import ItemState
from hooks.execution.running.predecessors import is_done
from hooks.limits import DEFAULT_LIMITS
from simulation.node.models import programs
from tests.hooks.execution.transactions.fleet import GROUP, Cluster, Member, finish
from tremula.effects import Effect
from tremula.events.decoded import Event
from tremula.runtime.calls.outcomes import Failed, FailureKind, Succeeded
from tremula.values.read_sets import CHECK

A, B = programs.KEYS[:2]
X, Y = programs.GUARDED
READ_A, WRITE_B = [["read", A]], [["write", B]]


def committed(cluster: Cluster) -> list[int]:
    return [
        each.revision for each in programs.check_serial_order([*map(Event._make, cluster.log())])
    ]


def change(cluster: Cluster, key: str) -> None:
    cluster.do("increment", key, 1)


def test_a_condition_that_held_may_fail_later() -> None:
    """The event expects one revision twice, but only the second time has another writer won."""
    cluster = Cluster()
    member = Member(cluster)
    change(cluster, X)
    change(cluster, Y)
    revision = cluster.publish("k", [["guard", X], ["guard", Y]])
    for key in (X, Y):
        member.run_attempts()
        change(cluster, key)
        member.commit()
    finish(cluster, [member])
    assert ({}, [revision]) == (cluster.dead_letters(), committed(cluster))


def test_a_batch_that_grows_keeps_its_reservation() -> None:
    """It commits at once, and leaves no key reserved."""
    cluster = Cluster()
    member = Member(cluster, batch_max=8, batch_wait="0s")
    revisions = [cluster.publish("k", [["read", A], ["write", A]]) for _ in range(2)]
    member.run_attempts()
    change(cluster, A)
    member.commit()
    revisions.append(cluster.publish("k", WRITE_B))
    member.run_attempts()
    member.commit()
    assert revisions == committed(cluster)
    assert not cluster.connection.execute("SELECT * FROM reservations").fetchall()


def test_batches_can_be_enabled_before_a_conflict() -> None:
    """The events of other keys, which had finished under the old policy, stay completed."""
    cluster = Cluster()
    member = Member(cluster)
    first, other = cluster.publish("k", READ_A), cluster.publish("l", WRITE_B)
    member.run_attempts()
    member.build(flush=True)
    member.update(batch_max=8, batch_wait="0s")
    later = [cluster.publish(key, WRITE_B) for key in "kl"]
    member.run_attempts()
    change(cluster, A)
    member.submit()
    member.respond()
    finish(cluster, [member])
    assert [other, first, *later] == committed(cluster)


def test_a_short_pause_keeps_the_order_of_a_batch() -> None:
    """The conflict arrives during the pause, while a later event of the second key is running."""
    cluster = Cluster()
    member = Member(cluster, batch_max=2, batch_wait="0s")
    revisions = [cluster.publish(key, READ_A) for key in "lkl"]
    member.read()
    member.start()
    member.step(member.calls[0])
    member.start()
    cluster.do("group.pause", GROUP)
    member.assign()
    change(cluster, A)
    member.commit()
    cluster.do("group.resume", GROUP)
    finish(cluster, [member])
    assert revisions[::2] == [each for each in committed(cluster) if each != revisions[1]]


def test_an_event_that_may_run_again_is_not_done() -> None:
    """A handler with `after` waits for it, although its first run has had no effects."""
    cluster = Cluster()
    member = Member(cluster)
    cluster.publish("k", READ_A)
    revision = cluster.publish("k", [["give up", A]])
    member.read()
    delivery = member.work.partitions[0].open[revision].delivery
    member.run_attempts()
    member.run_attempts()
    assert ItemState.FINISHED is member.work.partitions[0].open[revision].state
    assert not is_done(member.work, delivery)
    member.commit()
    assert is_done(member.work, delivery)


def test_a_refused_event_stays_refused() -> None:
    """A superseded redrive does not start because a batch of its partition runs again."""
    cluster = Cluster()
    member = Member(cluster, batch_max=8, batch_wait="0s")
    first = cluster.publish("k", READ_A)
    member.run_attempts()
    refused = cluster.publish("l", WRITE_B)
    member.read()
    failure = Failed("superseded", kind=FailureKind.FILTER, final=True, never_blocks=True)
    member.work.partitions[0].open[refused].failure = failure
    member.run_attempts()
    change(cluster, A)
    member.commit()
    finish(cluster, [member])
    assert ({refused: "superseded"}, [first]) == (cluster.dead_letters(), committed(cluster))


def test_a_failure_is_validated_after_many_conflicts() -> None:
    """The function has read two keys at different times, which a client keeps changing."""
    cluster = Cluster()
    member = Member(cluster, max_attempts=1)
    revision = cluster.publish("k", [["read", A], ["audit", A]])
    for _ in range(20):
        member.run_attempts()
        change(cluster, A)
        member.commit()
        cluster.elapsed_ms += 1_000
    member.start()
    member.calls[0].outcome = Failed("inconsistent", reads=[[A, b"0"]])
    finish(cluster, [member])
    assert ({}, [revision]) == (cluster.dead_letters(), committed(cluster))


def test_a_failure_ends_although_its_reads_keep_changing() -> None:
    """A function that always fails becomes a dead letter."""
    cluster = Cluster()
    member = Member(cluster)
    revision = cluster.publish("k", [["read", A], ["give up", A]])
    for _ in range(20):
        member.read()
        member.start()
        change(cluster, A)
        member.run_attempts()
        member.commit()
        cluster.elapsed_ms += 1_000
    assert [revision] == list(cluster.dead_letters())


def test_a_false_read_set_harms_only_its_event() -> None:
    """Even a handler that blocks continues, and long keys are not remembered."""
    cluster = Cluster()
    member = Member(cluster, on_failure="block")
    member.become_quick()
    for reads in ("nonsense", [["k" * 100_000, None]]):
        false, honest = cluster.publish("k", WRITE_B), cluster.publish("k", WRITE_B)
        member.read()
        member.start()
        member.calls[0].outcome = Succeeded((Effect(CHECK, (reads,)),))
        finish(cluster, [member])
        assert false in cluster.dead_letters()
        assert honest == committed(cluster)[-1]
    assert not any(member.work.transactions.uncommitted._last_reads.values())


def test_the_completions_after_a_starving_event_are_folded() -> None:
    """Otherwise the cluster would in the end reject every checkpoint of its partition."""
    limits = replace(DEFAULT_LIMITS, completed_ahead_max=4, partition_events_max=4)
    cluster = Cluster()
    member = Member(cluster, limits=limits)
    cluster.publish("k", READ_A)
    for _ in range(30):
        cluster.publish("l", WRITE_B)
        member.run_attempts()
        member.run_attempts()
        change(cluster, A)
        member.commit()
        cluster.elapsed_ms += 1_000
    assert len(committed(cluster)) == 30
    finish(cluster, [member])
    assert len(committed(cluster)) == 31


def test_the_oldest_writer_goes_first_although_contention_made_it_slow() -> None:
    """Otherwise the events of a hot key would keep slowing each other down."""
    cluster = Cluster()
    member = Member(cluster)
    member.took_ms = 400
    oldest, _ = (cluster.publish(key, [*READ_A, ["write", A]]) for key in "kl")
    for _ in range(3):
        member.run_attempts()
        change(cluster, A)
        member.commit()
        cluster.elapsed_ms += 1_000
    member.start()
    assert [oldest] == [call.revision for call in member.calls]
