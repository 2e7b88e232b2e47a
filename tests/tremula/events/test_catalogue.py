"""Tests that detect any change to the closed, versioned event catalogue."""

import json
from typing import Any

from tests.tremula.events.system_data import SYSTEM_DATA
from tremula.events import catalogue
from tremula.events.catalogue import CATALOGUE
from tremula.events.event import SYSTEM_TOPICS

# The released version and fields of each type. Fields are only ever appended. Doing so raises the
# versions of the type and of the catalogue, so update all three here together.
RELEASED_VERSION = 9
RELEASED: dict[str, tuple[int, str]] = {
    "hooks.kv.write_committed": (
        2,
        "key value value_encoding value_size_bytes is_create version create_revision"
        " previous_revision expires_ms value_capture value_sha256",
    ),
    "hooks.kv.delete_committed": (2, "key existed previous_revision version reason lease"),
    "hooks.kv.ttl_expired": (2, "key previous_revision version expires_ms reason lease"),
    "hooks.cluster.leader_elected": (1, "new_leader previous_leader term voters learners"),
    "hooks.cluster.membership_changed": (1, "voters learners affected_node change_type"),
    "hooks.cluster.node_added": (1, "node address role"),
    "hooks.cluster.node_removed": (1, "node"),
    "hooks.system.retention_capped": (1, "first_revision groups"),
    "hooks.system.snapshot_created": (1, "node index term size_bytes"),
    "hooks.system.snapshot_installed": (1, "node index term size_bytes from"),
    "hooks.system.health_changed": (1, "node previous current reason"),
    "hooks.system.state_repaired": (1, "node damage from"),
    "hooks.system.node_started": (1, "node version uid"),
    "hooks.system.node_stopped": (1, "node reason"),
    "hooks.system.config_reloaded": (1, "node accepted changes problems"),
    "hooks.system.settings_changed": (1, "name value actor"),
    "hooks.hook.triggered": (1, "topic key payload"),
    "hooks.hook.registered": (1, "handler version node change"),
    "hooks.hook.failed": (1, "handler revision topic key attempts error node verdict"),
    "hooks.hook.executed": (1, "handler revision topic key attempts events node duration_ms"),
    "hooks.hook.disabled": (1, "handler reason"),
    "hooks.hook.enabled": (1, "handler"),
    "hooks.hook.removed": (1, "handler node"),
    "hooks.hook.load_failed": (1, "handler node problem"),
    "hooks.group.event_replayed": (1, "group revision"),
    "hooks.group.event_redriven": (1, "group revision topic data redrives"),
    "hooks.group.called": (1, "group topic data timeout_ms"),
    "hooks.group.timer_fired": (1, "group topic data name"),
    "hooks.group.reset": (1, "group prefix"),
    "hooks.group.key_changed": (
        1,
        "group key revision reason value value_encoding old_value old_value_encoding failures"
        " is_old_unknown",
    ),
    "hooks.job.submitted": (1, "queue id name"),
    "hooks.job.completed": (1, "queue id name attempt"),
    "hooks.job.dead": (1, "queue id name attempt error"),
    "hooks.job.cancelled": (1, "queue id name attempt"),
    "hooks.job.cancelling": (1, "queue id name"),
    "hooks.job.moved": (1, "queue id name previous_queue"),
    "hooks.job.output": (
        1,
        "queue id offset type epoch step data origin_topic origin_key origin_revision ancestors",
    ),
    "hooks.audit.changed": (1, "node request name"),
    "hooks.audit.refused": (1, "node principal grant requests"),
    "hooks.audit.commands_ran": (1, "node handler commands failed"),
    "hooks.webhook.disabling": (1, "handler since_ms until_ms error"),
    "hooks.webhook.abandoned": (1, "handler from_revision"),
    "hooks.webhook.gap": (1, "handler from_revision to_revision"),
    "hooks.veto.refused": (1, "rule operation about reason mode times"),
    "hooks.veto.changed": (1, "rule change node"),
    "hooks.veto.overridden": (1, "request about reason"),
    "hooks.lock.acquired": (1, "kind name token holder_key holder value value_encoding"),
    "hooks.lock.released": (1, "kind name token holder_key holder value value_encoding"),
    "hooks.lock.lost": (1, "kind name token holder_key holder value value_encoding reason"),
}


def test_the_catalogue_is_closed() -> None:
    """System topics and documented event types correspond one to one."""
    assert set(SYSTEM_DATA) == set(CATALOGUE) == {*SYSTEM_TOPICS.values(), catalogue.TRIGGERED}
    assert all(event_type.summary for event_type in CATALOGUE.values())
    assert all(field.description for kind in CATALOGUE.values() for field in kind.fields.values())


def test_the_catalogue_is_as_released() -> None:
    """A type cannot change without a new version, on which consumers rely."""
    found = {
        topic: (event_type.version, " ".join(event_type.fields))
        for topic, event_type in CATALOGUE.items()
    }

    assert (catalogue.VERSION, found) == (RELEASED_VERSION, RELEASED)


def test_the_document_has_every_schema() -> None:
    """`cluster hook events --json` prints valid JSON with every topic and unique schema ids."""
    document: dict[str, Any] = json.loads(json.dumps(catalogue.document()))

    assert [entry["topic"] for entry in document["events"]] == list(CATALOGUE)
    identifiers = [entry["schema"]["$id"] for entry in document["events"]]
    assert len(identifiers) == len(set(identifiers))
    for entry in document["events"]:
        assert entry["schema"]["$id"].endswith(f":{entry['topic']}:{entry['version']}")
