"""Use the client in a process that lacks what Windows or macOS lack. Run by test_platforms.py.

trio and asyncio are imported first, because they choose their own backend for each platform.
"""

import asyncio
import errno
import os
import select
import signal
import socket
import sys

import trio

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


def main() -> None:
    """Import every public name, and use keys, subscriptions, consumers and a worker."""
    remove_posix()
    import tremula
    import tremula.pytest_plugin  # pytest loads it in every project

    for name in tremula.__all__:
        getattr(tremula, name)

    async def read(open_client: object) -> None:
        async with open_client() as client:
            assert (await client.get("k")).value == b"v"

    def stop(job: tremula.Job) -> None:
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
        client.work("q", stop)
    asyncio.run(read(tremula.open_asyncio_client))
    trio.run(read, tremula.open_trio_client)


if __name__ == "__main__":
    main()
