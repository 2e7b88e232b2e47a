"""The NOSPACE alarms that operators have set.

While there is one, nodes refuse the same writes as on full disks. The alarm of a disk that is
really full is not stored: see cluster/core/storage/disk_space.py.
"""

from typing import Any, Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.key_history import history
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

ALARMS_MAX: Final = 64


def set_alarm(apply: ApplyContext, member_id: Any, is_active: Any) -> bool | Rejection:
    """Apply `etcd.alarm`, and return whether it changed anything."""
    if not (type(member_id) is int and member_id >= 0 and type(is_active) is bool):
        return malformed("etcd.alarm: expected the id of a member, and true or false")
    if apply.history is None:
        return history.OFF
    if is_active == (member_id in apply.alarms):
        return False
    if not is_active:
        apply.execute("DELETE FROM etcd_alarms WHERE member_id = ?", (str(member_id),))
    elif len(apply.alarms) < ALARMS_MAX:
        apply.execute("INSERT INTO etcd_alarms VALUES(?)", (str(member_id),))
    else:
        return Rejection("limit_exceeded", f"etcd.alarm: {ALARMS_MAX} alarms are set already")
    apply.reload_alarms()
    return True
