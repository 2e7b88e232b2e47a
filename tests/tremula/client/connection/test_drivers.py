"""The use of threads, event loops and signals by the blocking and asyncio clients."""

import asyncio
import gc
import inspect
import pickle
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from types import FrameType

import pytest
import uvloop

from tests.harness.waiting import TIMEOUT_S, until_sync
from tremula import Client, ClientOptions, Closed, Unreachable, open_asyncio_client, open_client
from tremula.client.blocking import BlockingLease
from tremula.client.connection.drivers.blocking import BlockingDriver
from tremula.client.facades.locks import BlockingLock

PATIENT = ClientOptions(timeout=f"{TIMEOUT_S:.0f}s", backoff_s=0.001)
LOOPS = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
# No Python function can catch an exception that comes before its first line.
UNPROTECTED = (BlockingLock.__exit__.__code__, BlockingLease.__exit__.__code__)

ONLY_REQUESTS = """
import asyncio, sys, tremula

threads = []
sys.addaudithook(lambda event, args: event.startswith("_thread.start") and threads.append(args))

async def main():
    async with tremula.open_asyncio_client(sys.argv[1]) as client:
        await client.collection("plain").put(2, {})
        await (await client.submit("plain", "job")).info()
        assert [entry async for entry in client.every_key("plain")]
        assert client.node

with tremula.open_client(sys.argv[1]) as client:
    client.collection("plain").put(1, {})
    client.submit_many([tremula.submit("plain", "job")])
    client.start_workflow("plain/flow").cancel()
    client.leases.revoke(client.leases.grant("1h"))
    client.respond(request := client.emit("plain", 1), 2)
    assert client.reply(request) and list(client.every_key("plain"))
    assert client.queue("plain").name and not client.election("plain").leader()
asyncio.run(main())
print(threads, "trio" in sys.modules)
"""
FORKING = """
import contextlib, os, socket, sys, tremula

def connections():
    found = 0
    for descriptor in range(3, 100):
        with contextlib.suppress(OSError), socket.fromfd(descriptor, socket.AF_INET, 1) as copy:
            found += copy.getpeername()[1:] == (int(sys.argv[1].rpartition(":")[2]),)
    return found

with tremula.open_client(sys.argv[1]) as client, client.lease("1h") as lease:
    client.put("forking", b"", lease=lease)
    if os.fork() == 0:
        os._exit(connections())
    print(os.wait()[1], connections() > 0, client.count(prefix="forking"))
"""
HANGING_DNS = """
import sys, threading, tremula

def hang(event, args):
    if event == "socket.getaddrinfo" and args[0] == b"slow.invalid":
        threading.Event().wait()

sys.addaudithook(hang)
for endpoints, timeout in ("slow.invalid:1", "20ms"), (f"slow.invalid:1,{sys.argv[1]}", "1h"):
    with tremula.open_client(endpoints) as client:
        try:
            print(client.get("missing", timeout=timeout))
        except tremula.Unreachable:
            print("unreachable")
"""
OUT_OF_DESCRIPTORS = """
import resource, sys, tremula, trio

with tremula.open_client(sys.argv[1]) as client:
    revision = client.publish("descriptors", 1)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    try:
        client.subscribe("descriptors")
    except tremula.Closed as error:
        print(error)
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    next(client.subscribe("descriptors", revision))
"""


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    """Provide threads, which end after the client has closed."""
    with ThreadPoolExecutor(8) as threads:
        yield threads


@pytest.fixture
def client(endpoint: str, pool: ThreadPoolExecutor) -> Iterator[Client]:
    """Open a blocking client."""
    with open_client(endpoint, options=PATIENT) as opened:
        yield opened


def output_of(program: str, endpoint: str) -> str:
    command = [sys.executable, "-W", "error", "-c", program, endpoint]
    return subprocess.check_output(command, text=True, timeout=TIMEOUT_S, stderr=subprocess.STDOUT)


def until_a_thread_reads(client: Client) -> None:
    until_sync(lambda: client._direct(BlockingDriver).driver._reader)


@pytest.mark.slow
def test_requests_need_no_thread_and_no_trio(endpoint: str) -> None:
    """Resolving a name and closing the client need neither of them."""
    assert output_of(ONLY_REQUESTS, endpoint.replace("127.0.0.1", "localhost")) == "[] False\n"


@pytest.mark.slow
def test_a_slow_call_holds_up_no_other_thread(client: Client, pool: ThreadPoolExecutor) -> None:
    """Its thread receives for the others, and sends what did not fit the socket's buffer."""
    request = client.emit("slow", 1, reply_within="1h")
    reply = pool.submit(client.reply, request, timeout="1h")
    until_a_thread_reads(client)
    list(pool.map(client.put, ["slow"] * 206, [b""] * 200 + [bytes(1_500_000)] * 6))
    assert client.get("slow").version == 206
    client.respond(request, "done")
    assert reply.result(TIMEOUT_S).payload == b"done"


def test_closing_ends_the_calls_of_other_threads(client: Client, pool: ThreadPoolExecutor) -> None:
    """Both the reader and the threads that wait for it return."""
    job = client.submit("unserved", "job")
    waits = [pool.submit(job.wait, timeout="1h") for _ in range(3)]
    until_a_thread_reads(client)
    client.close()
    assert {type(wait.exception(TIMEOUT_S)) for wait in waits} == {Closed}


def interrupt_at(point: int, function: Callable[[], object]) -> bool:
    """Raise KeyboardInterrupt at one of the places where Python runs signal handlers.

    Return False if the function ended before it.
    """
    points = count()

    def profile(frame: FrameType, event: str, argument: object) -> None:
        is_ours = frame.f_globals["__name__"].startswith(("tremula", "threading", "concurrent"))
        if event == "call" and frame.f_code in UNPROTECTED:
            return
        is_resumed = event == "call" and frame.f_code.co_flags & inspect.CO_GENERATOR
        if is_ours and event in ("call", "c_return") and not is_resumed and next(points) == point:
            raise KeyboardInterrupt

    sys.setprofile(profile)
    try:
        function()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
    return False


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited", "ignore::ResourceWarning")
@pytest.mark.parametrize("threads", [0, 2])
def test_ctrl_c_anywhere_in_a_call(client: Client, pool: ThreadPoolExecutor, threads: int) -> None:
    """The interrupted write is applied at most once, and all others exactly once."""
    stop = threading.Event()
    counter = f"counter/{threads}"

    def write() -> int:
        writes = 0
        while not stop.is_set():
            client.put(counter, b"")
            writes += 1
        return writes

    writers = [pool.submit(write) for _ in range(threads)]
    points, interrupted = 200, 0
    for point in range(points):
        client.put(counter, b"")
        interrupted += interrupt_at(point, partial(client.put, f"once/{threads}/{point}", b""))
    stop.set()
    writes = points + sum(writer.result(TIMEOUT_S) for writer in writers)
    assert 50 < interrupted < points
    assert client.get(counter).version == writes
    assert {entry.version for entry in client.every_key("once/")} == {1}
    gc.collect()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "lease"])
def test_ctrl_c_anywhere_in_a_block(client: Client, kind: str) -> None:
    """Nothing stays held or renewed, and the background thread keeps running."""
    lock = client.lock("interrupted", ttl="1h", timeout=f"{TIMEOUT_S:.0f}s")

    def hold() -> None:
        with lock if kind == "lock" else client.lease("1h"):
            pass

    for point in count():
        hold()
        gc.collect(1)  # a finalizer would swallow the interrupt
        if not interrupt_at(point, hold):
            break
    assert point > 50
    until_sync(lambda: not client._lifetime.portal.client.open_leases)


@pytest.mark.slow
def test_leases_are_renewed_while_the_caller_blocks(client: Client, endpoint: str) -> None:
    """They outlive a later lease with the same TTL, although their thread and loop stand still."""

    async def main() -> None:
        async with open_asyncio_client(endpoint, options=PATIENT) as other:
            with open_client(endpoint, options=PATIENT) as idle, idle.lease("5s") as first:
                async with other.lease("5s") as second:
                    for lease in (first.id, second.id, client.leases.grant("5s")):
                        client.put(f"renewed/{lease}", b"", lease=lease)
                    until_sync(lambda: client.get(f"renewed/{lease}") is None)
                    assert client.count(prefix="renewed/") == 2

    asyncio.run(main())


def test_the_node_is_known_without_a_call(client: Client, endpoint: str) -> None:
    """A program may poll it to wait for the cluster."""

    async def main() -> None:
        async with open_asyncio_client(endpoint) as other:
            until_sync(lambda: other.cluster_id)
        assert other.node is None

    assert until_sync(lambda: client.node) == "solo"
    asyncio.run(main())


def test_reading_the_node_does_not_block_an_event_loop(endpoint: str) -> None:
    """It is None at first, unless `async with` has awaited the connection."""

    async def read_after_opening() -> str | None:
        client = open_asyncio_client(endpoint)
        assert client.node is None
        until_sync(lambda: client.node)
        await client.aclose()
        async with open_asyncio_client(endpoint) as entered:
            return entered.node

    assert until_sync(lambda: asyncio.run(read_after_opening())) == "solo"


@pytest.mark.slow
def test_a_fork_keeps_no_connection_of_its_parent(endpoint: str) -> None:
    """A process pool that outlives a killed worker would hide its death from the node."""
    command = [sys.executable, "-c", FORKING, endpoint]
    assert subprocess.check_output(command, text=True, timeout=TIMEOUT_S) == "0 True 1\n"


def test_pickling_a_client_says_what_to_do(client: Client) -> None:
    """The error does not name one of its internals."""
    with pytest.raises(TypeError, match="open a client in each process"):
        pickle.dumps(client)


def test_a_signal_handler_may_use_and_close_the_client(
    client: Client, pool: ThreadPoolExecutor
) -> None:
    """It runs in the middle of another call of the same thread."""
    revisions = []

    def handle(*_: object) -> None:
        revisions.append(client.put("handled", b""))
        client.close()

    def send_signal() -> None:
        until_a_thread_reads(client)
        signal.raise_signal(signal.SIGUSR1)

    job = client.submit("unserved", "job")
    previous = signal.signal(signal.SIGUSR1, handle)
    try:
        pool.submit(send_signal)
        with pytest.raises(Closed):
            job.wait(timeout=f"{TIMEOUT_S:.0f}s")
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert len(revisions) == 1


def test_a_hanging_token_function_does_not_delay_a_timeout(endpoint: str) -> None:
    """The call returns while the function still runs."""
    release = threading.Event()
    options = ClientOptions(token=lambda: str(release.wait()), timeout="20ms")
    with open_client(endpoint, options=options) as client, pytest.raises(Unreachable):
        client.get("k")
    release.set()


@pytest.mark.slow
def test_a_hanging_name_lookup_delays_no_timeout_and_no_other_endpoint(endpoint: str) -> None:
    """The lookup never returns."""
    assert output_of(HANGING_DNS, endpoint) == "unreachable\nNone\n"


def test_a_subscription_starts_between_the_surrounding_writes(client: Client) -> None:
    """The order is kept although the subscription uses a separate connection."""
    for _ in range(20):
        client.publish("ordered", "before")
        with client.subscribe("ordered") as events:
            revision = client.publish("ordered", "after")
            assert next(events).revision == revision
    until_sync(lambda: client._direct(BlockingDriver), "requests bypass the thread again")


@LOOPS
def test_cancelled_tasks_leave_the_client_usable(endpoint: str, run: Callable) -> None:
    """They are cancelled at each stage, from connecting to the response."""
    prefix = f"cancelled/{run.__module__}/"

    async def main() -> None:
        async with open_asyncio_client(endpoint, options=PATIENT) as client:
            for turns in range(40):
                task = asyncio.create_task(client.put(f"{prefix}{turns}", b""))
                for _ in range(turns):
                    await asyncio.sleep(0)
                task.cancel()
            await asyncio.gather(*(client.put(prefix + key, bytes(1_500_000)) for key in "abc"))
            assert {entry.version async for entry in client.every_key(prefix)} == {1}

    run(main())


@LOOPS
def test_loops_share_a_client(endpoint: str, pool: ThreadPoolExecutor, run: Callable) -> None:
    """Successive loops use one connection, and loops in threads may run at the same time."""
    client = open_asyncio_client(endpoint, options=PATIENT)
    key = f"loops/{run.__module__}"
    run(client.put(key, b""))
    dispatcher = client._lifetime.link._owner
    run(client.put(key, b""))
    assert client._lifetime.link._owner is dispatcher
    list(pool.map(lambda _: run(client.put(key, b"")), range(40)))
    assert run(client.get(key)).version == 42
    run(client.aclose())


@pytest.mark.slow
def test_a_thread_that_cannot_start_is_reported(endpoint: str) -> None:
    """A later call tries again."""
    assert "Too many open files" in output_of(OUT_OF_DESCRIPTORS, endpoint)


@pytest.mark.parametrize("how", ["call", "call_soon"])
def test_a_thread_that_dies_fails_its_callers(
    client: Client, pool: ThreadPoolExecutor, how: str
) -> None:
    """Later callers get the cause, and requests still work."""
    events = client.subscribe("quiet")
    waiting = pool.submit(next, events)
    portal = client._lifetime.portal
    getattr(portal, how)(partial(sys.exit, "planted"))
    assert isinstance(waiting.exception(TIMEOUT_S), Closed)
    until_sync(lambda: not portal.is_open and not portal.takes_requests)
    with pytest.raises(Closed, match="planted"):
        next(events)
    assert client.put("k", b"")
    assert client.node == "solo"
