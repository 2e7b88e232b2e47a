"""Follow docs/runbooks/tracing-fails.md."""

import pytest

from tests.harness.servers.collector import exporter_environment
from tests.harness.servers.receiver import responding, running_receiver
from tests.harness.waiting import until_sync
from tests.runbooks.site import Site


@pytest.mark.slow
def test_a_corrected_endpoint_ends_the_warning(site: Site) -> None:
    """The first collector refuses all spans."""
    with running_receiver(responding(404)) as wrong, running_receiver(responding(200)) as right:
        site.environment["a"] = exporter_environment(wrong)
        site.set_up("a")
        site.run(f"TRACEPARENT=00-{'1' * 32}-{'2' * 16}-01 cluster kv put k v")
        until_sync(lambda: wrong.received)
        site.follow("tracing-fails", "Symptom")
        site.environment["a"] = exporter_environment(right)
        site.follow("tracing-fails", "Steps")
