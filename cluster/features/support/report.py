"""A node's part of a support bundle. The node removes the secrets, so they are never sent."""

from __future__ import annotations

import os
import platform
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import trio

from cluster.core.node import doctor
from cluster.features.support.allow_list import safe_finding, safe_setting

if TYPE_CHECKING:
    from cluster.core.node.node import Node

SUPPORT_HANDLERS_MAX: Final = 500
SUPPORT_METRICS_BYTES_MAX: Final = 8 << 20


async def report(node: Node, principal: str) -> dict[str, Any]:
    """`support.report`: it needs no quorum, so it is logged instead of audited."""
    node.log.info("support report requested", by=principal)
    runtime = node.hooks.runtime
    # The running handlers include those of the file, and also decorators and stored webhooks.
    config = safe_setting(replace(node.config, hooks=replace(runtime.config, handlers=())))
    for handler in list(runtime.service.handlers if runtime.service else ())[:SUPPORT_HANDLERS_MAX]:
        config["hooks"]["handlers"].append(safe_setting(handler))
        await trio.lowlevel.checkpoint()
    metrics = (await node.metrics.render())[:SUPPORT_METRICS_BYTES_MAX]
    return {
        "config": config,
        "findings": [*map(safe_finding, await doctor.findings(node))],
        "metrics": metrics[: metrics.rfind(b"\n") + 1].decode(),
        "system": {
            "python": platform.python_version(),
            "kernel": f"{platform.system()} {platform.release()} {platform.machine()}",
            "processors": os.cpu_count(),
        },
    }
