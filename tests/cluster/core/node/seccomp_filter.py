"""Install a seccomp filter in this process, as systemd and containers do.

    python -m tests.cluster.core.node.seccomp_filter ACTION CODE    run CODE with SCHED_BATCH denied

ACTION is the effect of the denied call: "error" or "kill".
"""

import ctypes
import errno
import platform
import struct
import sys

SCHED_SETSCHEDULER = {"x86_64": 144, "aarch64": 119}
_PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS = 22, 38
_SECCOMP_MODE_FILTER = 2
_ALLOW = 0x7FFF0000
_ACTIONS = {"error": 0x00050000 | errno.EPERM, "kill": 0x80000000}
_LOAD_WORD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06


class _Program(ctypes.Structure):
    _fields_ = (("length", ctypes.c_ushort), ("instructions", ctypes.c_char_p))


def deny_system_call(call: int, action: str) -> None:
    """Deny a system call to this process and its children."""
    instructions = b"".join(
        struct.pack("HBBI", *each)
        for each in (
            (_LOAD_WORD, 0, 0, 0),  # the system call number
            (_JUMP_IF_EQUAL, 0, 1, call),
            (_RETURN, 0, 0, _ACTIONS[action]),
            (_RETURN, 0, 0, _ALLOW),
        )
    )
    library = ctypes.CDLL(None, use_errno=True)
    program = _Program(4, instructions)
    if (
        library.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0
        or library.prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.byref(program)) != 0
    ):
        raise OSError(ctypes.get_errno(), "no filter here")


if __name__ == "__main__":
    deny_system_call(SCHED_SETSCHEDULER[platform.machine()], sys.argv[1])
    exec(sys.argv[2])
