"""Imitate other systems on Linux: Windows for the client, and macOS for nodes and their children.

As a program, which test_platforms.py runs, this uses the client without what Windows lacks.
tests/platforms/ calls `imitate_macos` at the start of each Python process.
"""

import errno
import mmap
import os
import resource
import select
import signal
import socket
import stat
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

MODULES = (
    "fcntl", "grp", "posix", "pty", "pwd", "resource", "syslog", "termios", "tty",
    # Dependencies that only nodes need, and that are not installed on Windows.
    "cel", "cel_expr_python", "cryptography", "pysyncobj", "uvloop",
)  # fmt: skip
NAMES = {
    os: "fork register_at_fork killpg setsid setpgid getpgid getuid geteuid getgid uname nice chown"
    " pipe2 pidfd_open memfd_create eventfd sched_getaffinity fdatasync wait4 waitid WNOHANG"
    " O_NONBLOCK O_CLOEXEC O_DIRECTORY O_NOFOLLOW",
    signal: "SIGKILL SIGHUP SIGUSR1 SIGUSR2 SIGCHLD SIGALRM SIGPIPE SIGQUIT SIGSTOP SIGCONT alarm"
    " setitimer pthread_kill pthread_sigmask sigwait",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO TCP_CONGESTION TCP_QUICKACK SO_REUSEPORT"
    " SO_PEERCRED MSG_DONTWAIT MSG_NOSIGNAL SOCK_NONBLOCK SOCK_CLOEXEC",
    select: "poll",
}

MACOS_LACKS = {
    os: "O_PATH O_TMPFILE O_DIRECT O_NOATIME fdatasync pipe2 pidfd_open memfd_create eventfd"
    " posix_fadvise posix_fallocate sched_getaffinity sched_setscheduler sched_param SCHED_BATCH"
    " waitid getxattr setxattr",
    signal: "SIGRTMIN SIGPWR sigtimedwait sigwaitinfo pidfd_send_signal",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO TCP_CONGESTION TCP_QUICKACK SO_PEERCRED"
    " SOCK_NONBLOCK SOCK_CLOEXEC",
    select: "epoll EPOLLIN",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
    resource: "prlimit",
}
OWN_PACKAGES = ("cluster", "hooks", "pubsub", "simulation", "tremula")
OPEN_MAX = 10_240
SLEPT_NS_BYTES = 8


def remove_posix() -> None:
    """Remove the modules and names, and make `connect_ex` respond as on Windows."""
    sys.modules.update(dict.fromkeys(MODULES))
    for module, names in NAMES.items():
        for name in names.split():
            vars(module).pop(name, None)  # some builds of Python lack it anyway
    epoll, connect_ex = select.epoll, socket.socket.connect_ex

    def epoll_for_trio() -> select.epoll:
        assert sys._getframe(1).f_globals["__name__"].startswith("trio.")
        return epoll()

    def connect_as_winsock(sock: socket.socket, address: object) -> int:
        code = connect_ex(sock, address)
        return errno.EWOULDBLOCK if code == errno.EINPROGRESS else code

    select.epoll, socket.socket.connect_ex = epoll_for_trio, connect_as_winsock


def imitate_macos(project: str, slept_file: str) -> None:
    """Make this process differ from Linux as one on macOS does.

    `project` is the folder of the user's modules. `slept_file` has the nanoseconds for which the
    machine has been asleep, so raising that number closes the lid and opens it again.
    """
    _replace_for_own_code(sys, {"platform": "darwin"})
    sys.orig_argv[0] = os.path.realpath(sys.executable)  # as in a framework build
    for module, names in MACOS_LACKS.items():
        _replace_for_own_code(module, dict.fromkeys(names.split()))
    _remove_kernel_interfaces()
    _imitate_bsd_sockets()
    _imitate_descriptor_passing()
    _imitate_descriptor_limit()
    _imitate_clocks(slept_file)
    _abort_forks_of(project)


def _is_called_by_own_code() -> bool:
    """Return whether Tremula has called the caller."""
    caller = sys._getframe(2).f_globals
    name = getattr(caller.get("__spec__"), "name", "")  # `__name__` may be "__main__"
    return name.partition(".")[0] in OWN_PACKAGES


def _replace_for_own_code(module: ModuleType, values: dict[str, object]) -> None:
    """Replace attributes, or hide them with None. Libraries keep their backends for Linux."""

    # Properties would not do: code that has run before reads a module's dictionary directly.
    def get(module: ModuleType, name: str) -> object:
        if name not in values or not _is_called_by_own_code():
            return ModuleType.__getattribute__(module, name)
        if values[name] is None:
            raise AttributeError(name)
        return values[name]

    module.__class__ = type("Imitation", (ModuleType,), {"__getattribute__": get})


def _remove_kernel_interfaces() -> None:
    """Remove /proc and /sys, and the functions that only Linux's C libraries have."""

    def is_missing(path: object) -> bool:
        return str(path).startswith(("/proc", "/sys", "/dev/shm"))

    def refuse(event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("open", "os.listdir", "os.scandir") and is_missing(arguments[0]):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
        if event == "ctypes.dlsym" and arguments[1] in ("prctl", "mallopt", "statx"):
            raise AttributeError(arguments[1])

    def without_missing(check: Callable[..., bool]) -> Callable[..., bool]:
        return lambda path, *args, **kwargs: not is_missing(path) and check(path, *args, **kwargs)

    sys.addaudithook(refuse)
    for owner, name in (os, "access"), (os.path, "exists"), (os.path, "isdir"), (Path, "exists"):
        setattr(owner, name, without_missing(getattr(owner, name)))


def _imitate_bsd_sockets() -> None:
    plain = socket.socket.__base__
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
    options = (socket.TCP_NODELAY, socket.TCP_KEEPALIVE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)

    def setsockopt(sock: socket.socket, level: int, option: int, *value: Any) -> None:
        if level == socket.IPPROTO_TCP and _is_called_by_own_code():
            assert option in options, f"the TCP option {option} has another meaning on macOS"
        plain.setsockopt(sock, level, option, *value)

    def getsockopt(sock: socket.socket, level: int, option: int, *size: int) -> Any:
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            raise OSError(errno.ENOPROTOOPT, os.strerror(errno.ENOPROTOOPT))
        return plain.getsockopt(sock, level, option, *size)

    def bind(sock: socket.socket, address: Any) -> None:
        """Refuse a port that is bound, even with SO_REUSEADDR, unless connections only linger."""
        if sock.family == socket.AF_INET and address[1] and not _has_connections(address[1]):
            with socket.socket() as probe:
                plain.bind(probe, address)
        plain.bind(sock, address)

    socket.socket.setsockopt = setsockopt
    socket.socket.getsockopt = getsockopt
    socket.socket.bind = bind


_REAL_PROC = Path("/dev/../proc")  # a spelling that `_remove_kernel_interfaces` allows


def _has_connections(port: int) -> bool:
    rows = (_REAL_PROC / "net/tcp").read_text().splitlines()
    return any(row.split()[1].endswith(f":{port:04X}") for row in rows)


def _imitate_descriptor_passing() -> None:
    """Shut down a socket that its sender, the parent, has closed before it is received."""
    receive = socket.recv_fds

    def recv_fds(*arguments: Any) -> Any:
        received = receive(*arguments)
        held = set()
        for link in (_REAL_PROC / f"{os.getppid()}/fd").iterdir():
            with suppress(OSError):
                held.add(link.stat().st_ino)
        for descriptor in received[1]:
            status = os.fstat(descriptor)
            if stat.S_ISSOCK(status.st_mode) and status.st_ino not in held:
                sock = socket.fromfd(descriptor, socket.AF_UNIX, socket.SOCK_STREAM)
                with sock:
                    sock.shutdown(socket.SHUT_RD)
        return received

    socket.recv_fds = recv_fds


def _imitate_descriptor_limit() -> None:
    """The hard limit is unlimited, but the soft one starts at 256, and has a maximum."""
    get_limits, set_limits = resource.getrlimit, resource.setrlimit
    soft, hard = get_limits(resource.RLIMIT_NOFILE)
    if soft != OPEN_MAX:  # otherwise a parent has raised it
        set_limits(resource.RLIMIT_NOFILE, (256, hard))

    def getrlimit(kind: int) -> tuple[int, int]:
        limits = get_limits(kind)
        return (limits[0], resource.RLIM_INFINITY) if kind == resource.RLIMIT_NOFILE else limits

    def setrlimit(kind: int, limits: tuple[int, int]) -> None:
        if kind == resource.RLIMIT_NOFILE:
            if not 0 <= limits[0] <= OPEN_MAX:
                raise ValueError("current limit exceeds maximum limit")
            limits = (min(limits[0], hard), hard)
        set_limits(kind, limits)

    resource.getrlimit, resource.setrlimit = getrlimit, setrlimit


def _imitate_clocks(slept_file: str) -> None:
    """`time.monotonic` and CLOCK_UPTIME_RAW stop during sleep, but CLOCK_MONOTONIC does not."""
    with open(slept_file, "rb") as file:
        slept = mmap.mmap(file.fileno(), SLEPT_NS_BYTES, access=mmap.ACCESS_READ)
    read_ns = time.clock_gettime_ns
    time.CLOCK_UPTIME_RAW = -1

    def clock_gettime_ns(clock: int) -> int:
        if clock == time.CLOCK_UPTIME_RAW:
            return read_ns(time.CLOCK_MONOTONIC)
        if clock in (time.CLOCK_MONOTONIC, time.CLOCK_MONOTONIC_RAW):
            return read_ns(time.CLOCK_MONOTONIC) + int.from_bytes(slept[:])
        return read_ns(clock) + (int.from_bytes(slept[:]) if clock == time.CLOCK_REALTIME else 0)

    time.clock_gettime_ns = clock_gettime_ns
    time.clock_gettime = lambda clock: clock_gettime_ns(clock) / 1e9
    time.time_ns = lambda: clock_gettime_ns(time.CLOCK_REALTIME)
    time.time = lambda: time.time_ns() / 1e9


def _abort_forks_of(project: str) -> None:
    """Any of the user's imports may have initialized one of Apple's libraries."""
    plain_fork = os.fork

    def fork() -> int:
        files = [vars(module).get("__file__") for module in sys.modules.copy().values() if module]
        is_unsafe = any(str(file).startswith(project) for file in files)
        pid = plain_fork()
        if pid == 0 and is_unsafe:
            os.abort()
        return pid

    os.fork = fork


def main() -> None:
    """Import every public name, and use keys, subscriptions, consumers and a worker."""
    # They choose their own backend for each platform, so they must see the real one.
    import asyncio

    import trio

    remove_posix()
    import tremula
    import tremula.pytest_plugin  # pytest loads it in every project

    for name in tremula.__all__:
        getattr(tremula, name)

    async def read(open_client: object) -> None:
        async with open_client() as client:
            assert (await client.get("k")).value == b"v"

    @tremula.job("q", name="j")
    def stop(job: tremula.JobContext) -> None:
        print(job.content())
        signal.raise_signal(signal.SIGINT)

    with tremula.open_client() as client:
        client.group("g").create("t")
        client.batch(
            [tremula.put("k", "v"), tremula.publish("t", "1"), tremula.submit("q", "j", 2)]
        )
        print(next(client.subscribe("t", "earliest")).content())
        with client.group("g").consume() as deliveries:
            assert next(deliveries).event.fields()["payload"] == "1"
        echo = tremula.hook("echo", name="echo")(lambda context: None)
        with client.hook_worker(echo):
            client.call(echo, timeout="60s")
        client.work("q", [stop])
    asyncio.run(read(tremula.open_asyncio_client))
    trio.run(read, tremula.open_trio_client)


if __name__ == "__main__":
    main()
