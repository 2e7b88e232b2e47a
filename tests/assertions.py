"""A pytest plugin that shows the compared values when an assertion in a shared module fails.

pytest does that by itself only for test files and plugins.
"""

from typing import Final

import pytest

MODULES: Final = (
    "tests.cluster.cli.console.pseudo_terminal",
    "tests.cluster.core.machine.access.quotas",
    "tests.cluster.core.machine.access.tickets",
    "tests.cluster.core.storage.damage",
    "tests.cluster.features.backup.commands",
    "tests.cluster.features.erasure.stored_secret",
    "tests.cluster.features.etcd.history_node",
    "tests.cluster.features.vetoes.rules",
    "tests.cluster.gateway.etcd.tls_port",
    "tests.cluster.tokens",
    "tests.golden.killed.checks",
    "tests.hooks.configuration.declarations",
    "tests.hooks.execution.single_partition",
    "tests.hooks.handlers.host_attempts",
    "tests.hooks.jobs.submissions",
    "tests.hooks.manual",
    "tests.hooks.replicated.registering",
    "tests.hooks.webhooks.sending",
    "tests.hooks.webhooks.stored_webhook",
    "tests.pubsub.consumer_groups.ownership",
    "tests.pubsub.jobs.mail_queue",
    "tests.rejections",
)

pytest.register_assert_rewrite(*MODULES)
