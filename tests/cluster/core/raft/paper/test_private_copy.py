"""Our use of PySyncObj does not affect its other users in the same process."""

from pysyncobj.dns_resolver import globalDnsResolver

from cluster.core.raft.election import Election
from simulation.core.disk import DurableLog, SimulatedLog


def test_an_election_keeps_the_shared_dns_settings() -> None:
    """The unmodified constructor resets them to its defaults."""
    resolver = globalDnsResolver()
    original = dict(vars(resolver))
    try:
        resolver.setTimeouts(7, 3)
        resolver.setPreferredAddrFamily(None)
        chosen = dict(vars(resolver))
        Election("a", SimulatedLog(DurableLog()), lambda peer, message: None)
        assert vars(globalDnsResolver()) == chosen
    finally:
        vars(resolver).update(original)
