"""Check the rules of ARCHITECTURE.md that `.importlinter` cannot express, such as the separation
of pure code from I/O. The checks parse the source code. test_layout.py checks the tests."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from tests.harness.paths import ROOT
from tremula.requests import REQUESTS

PACKAGES = ("simulation", "cluster", "hooks", "pubsub", "tremula")  # from top to bottom
DEVELOPMENT = ("benchmarks", "proofs", "tests")
INTERNAL = PACKAGES[:-1]
LINES_MAX = 600
FUNCTION_LINES_MAX = 70

# Every module outside the simulator is pure, except these and those in IO_FOLDERS.
IO_MODULES = {
    "cluster/cli/deployment": "files systemd",
    "cluster/cli/import_export": "import_etcd importer importing progress transfer",
    "cluster/cli/import_export/etcd": "channel writer",
    "cluster/core/access": "identity_provider jwt_keys",
    "cluster/core/config": "startup_errors validate",
    "cluster/core/members": "peering",
    "cluster/core/metrics": "registry",
    "cluster/core/raft": "dialer engine sqlite_log transport wal_tail",
    "cluster/core/server": "caller connection fetching handshake idle_groups membership reads"
    " request_reply request_tasks server streams subscribing ticket_streams write_delays"
    " write_queue",
    "cluster/core/storage": "checkpoint_monitor comparison damaged_peers datadir disk_space"
    " housekeeping indexing large_files repairs snapshot_files stamp storage throttle",
    "cluster/core/system": "blocking file_permissions private_files",
    "cluster/features/backup": "archive atomic_file capture download schedule service",
    "cluster/features/erasure": "purge watching",
    "cluster/features/etcd": "declaration supervisor",
    "cluster/features/forwarding": "handler",
    "cluster/features/handlers": (
        "call_requests delays deployer requests slow_nodes suspicions timer_warnings worker_port"
        " worker_session workers"
    ),
    "cluster/features/jobs": "node_plugin node_worker waiting",
    "cluster/features/locks": "waiting",
    "cluster/features/schedules": "file_sync",
    "cluster/features/space": "defrag scans state_size",
    "cluster/features/support": "report",
    "cluster/features/vetoes": "gate node_rules ordering rule_calls unchecked_schedules",
    "cluster/features/webhooks": "admin node_plugin",
    "cluster/features/workflows": "watching",
    "hooks": "system_ports worker_process",
    "hooks/attempts": "runner",
    "hooks/conditions": "evaluator worker_main",
    "hooks/control": "backtest explain waiters waiting",
    "hooks/execution": "generation hook_files runtime service",
    "hooks/execution/membership": (
        "checkpoints handovers lanes registration resumption session wait_reports"
    ),
    "hooks/execution/reading": "filters idle_floors",
    "hooks/execution/running": "attempts",
    "hooks/handlers": "cancellation file_runner file_updater host host_code host_main"
    " inprocess managed_file orphans output_capture shell",
    "hooks/jobs": "attempts executor workers",
    "hooks/outgoing": "http_client http_connection",
    "hooks/processes": "command watchdog",
    "hooks/templates": "renderer worker_main",
    "hooks/webhooks": "failure_reports sending verification",
    "hooks/workers": "runner service survivors",
    "tremula": "clocks file_watch lazy_imports pytest_plugin",
    "tremula/records": "tuples",  # converts UUIDs
    "tremula/runtime/api": "context decorators key_reader",
    "tremula/runtime/loading": "saved_code saved_imports worker_modules",
    "tremula/runtime": "project",
    "tremula/jobs": "definition output_buffer",  # one logs a warning, and one has a lock
    "tremula/outbox": "inbox metrics relay response_timeout table term urls",
    "tremula/tracing": "sdk sockets",
    "tremula/values": "hazards",
    "tremula/values/typed_json": "changes decoding encoding",  # log, or convert UUIDs
    "tremula/testing": "fake_attempt fake_cluster fake_driver fake_hooks fake_log fake_server"
    " fake_state fake_topics local_cluster node_program redirection worker_main",
    "tremula/workflows": "attempt decorator failures fingerprints",
    "tremula/workflows/runtimes": "asyncio_timers blocking on_asyncio on_trio step_thread"
    " trio_task_order turns",
    "tremula/private_names": "of_asyncio of_trio",
    "tremula/runtime/calls": "context deadlines hazard_reporter logs output refusals tracebacks",
    "tremula/runtime/tasks": "asyncio_thread callables callback_result cancel_signal causes"
    " clock interruption signal_handlers span_relay wrong_loop",
}
# Folders whose purpose is I/O, and the modules in them that must stay pure.
IO_FOLDERS = (
    "cluster/bench/", "cluster/cli/", "cluster/gateway/", "cluster/core/net/", "cluster/core/node/",
    "cluster/core/security/", "tremula/client/", "tremula/django/", "tremula/net/",
    "tremula/runtime/interpreter/",
    "tremula/runtime/processes/", "tremula/runtime/runner/",
    "tremula/runtime/supervisor/", "tremula/worker/",
)  # fmt: skip
PURE_IN_IO_FOLDERS = (
    "tremula/client/connection/call.py",
    "tremula/client/connection/dispatcher.py",
    "tremula/client/connection/link.py",
    "tremula/client/connection/window.py",
    "cluster/cli/deployment/",
    "cluster/cli/import_export/",
)
IO_LIBRARIES = frozenset(
    (
        "asyncio", "logging", "multiprocessing", "os", "random", "secrets", "selectors", "signal",
        "socket", "ssl", "subprocess", "tempfile", "threading", "time", "trio", "uuid",
    )
)  # fmt: skip
TYPE_ONLY_IMPORTS = {"cluster/core/raft/consensus.py": {"random"}}  # the generator is an argument

# Imports of I/O modules by modules that apply also uses. Apply calls nothing through them.
NOT_USED_BY_APPLY = {
    # creates the database file
    ("cluster.core.machine.state", "cluster.core.system.private_files"),
    # for `submission`; apply only reads the jobs that it has made
    ("hooks.attempts.job_submission", "hooks.attempts.attempt"),
    ("hooks.attempts.job_submission", "tremula.effects"),
}

# The entry points, which read the environment and pass it on.
READS_ENVIRONMENT = (
    "cluster/cli/",
    "tremula/client/connection/environment.py",
    "tremula/runtime/tasks/causes.py",  # for every client, whatever its endpoints
    "tremula/testing/",
    "tremula/runtime/project.py",
    "tremula/values/hazards.py",  # `strict`, which every client obeys
    "cluster/cli/daemon.py",
    "cluster/gateway/__main__.py",
    "tremula/worker/__main__.py",
    "tremula/django/management/commands/tremula_worker.py",
    "tremula/runtime/processes/keeper_main.py",
    "tremula/runtime/supervisor/template",  # passes it on to the worker's processes
    "tremula/runtime/runner/template_main.py",
)


def _sources(*packages: str) -> list[Path]:
    return sorted(path for name in packages for path in (ROOT / name).rglob("*.py"))


def _name(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@cache
def _tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), str(path))


@cache
def _nodes(path: Path) -> list[ast.AST]:
    """Return the kinds of nodes that the checks look at, so that each tree is walked only once."""
    kinds = (
        ast.Import,
        ast.ImportFrom,
        ast.FunctionDef,
        ast.AsyncFunctionDef,
        ast.Call,
        ast.Attribute,
        ast.TryStar,
    )
    return [node for node in ast.walk(_tree(path)) if isinstance(node, kinds)]


@pytest.fixture(scope="module", autouse=True)
def _free_trees() -> Iterator[None]:
    """Drop millions of nodes, which every later garbage collection would have to scan."""
    yield
    _nodes.cache_clear()
    _tree.cache_clear()


def _imports(path: Path) -> Iterator[str]:
    """Yield every name that a file imports, also inside functions or only for type checking."""
    for node in _nodes(path):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert not node.level, f"{_name(path)}: imports must be absolute"
            assert node.module
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


@cache
def _modules() -> dict[str, Path]:
    """Map the name of each module and package to its file."""
    return {
        _name(path).removesuffix(".py").removesuffix("/__init__").replace("/", "."): path
        for path in _sources(*PACKAGES)
    }


def _dependencies(module: str) -> set[str]:
    """Return our modules that a module imports. `from package import module` is no dependency on
    the package itself."""
    modules, found = _modules(), set()
    for node in _nodes(modules[module]):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            names = (f"{node.module}.{alias.name}" for alias in node.names)
            found |= {name if name in modules else str(node.module) for name in names}
    return found & modules.keys()


def _loaded_by_name(module: str) -> set[str]:
    """Return our modules that a module passes to `import_module` as a literal."""
    calls = [node for node in _nodes(_modules()[module]) if isinstance(node, ast.Call)]
    names = {
        call.args[0].value
        for call in calls
        if call.args and isinstance(call.args[0], ast.Constant)
        if ast.unparse(call.func) in ("import_module", "importlib.import_module")
    }
    return _modules().keys() & names


def _io_imports(path: Path) -> set[str]:
    modules = (module.removeprefix("tremula.lazy_imports.") for module in _imports(path))
    libraries = {module.partition(".")[0] for module in modules}
    return (libraries & IO_LIBRARIES) - TYPE_ONLY_IMPORTS.get(_name(path), set())


def _functions(path: Path) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for node in _nodes(path):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


def test_top_level_packages_export_only_modules() -> None:
    """If a user has a `cluster/__init__.py`, `from cluster import NAME` looks there. Only
    submodules are found in both packages."""
    wrong = [
        f"{_name(path)} imports {module}"
        for path in _sources(*PACKAGES)
        for module in _imports(path)
        if module.count(".") == 1 and module.partition(".")[0] in INTERNAL
        and not (ROOT / module.replace(".", "/")).is_dir()
        and not (ROOT / f"{module.replace('.', '/')}.py").is_file()
    ]  # fmt: skip
    assert wrong == []


def test_there_are_no_import_cycles() -> None:
    """Imports under TYPE_CHECKING, inside functions and through `import_module` count too. The
    error shows one cycle."""
    graph = {module: _dependencies(module) | _loaded_by_name(module) for module in _modules()}
    TopologicalSorter(graph).prepare()


def _imports_within(package: str) -> dict[str, set[str]]:
    """Return the imports between the direct children of a package: folders and modules."""
    child_of = {
        module: module.removeprefix(f"{package}.").partition(".")[0]
        for module in _modules()
        if module.startswith(f"{package}.")
    }
    graph: dict[str, set[str]] = {child: set() for child in child_of.values()}
    for module, child in child_of.items():
        graph[child] |= {child_of.get(each, child) for each in _dependencies(module)} - {child}
    return graph


def test_there_are_no_cycles_between_folders() -> None:
    """In the packages that hold the layers, a cycle through a loose module counts too. Deeper
    down, a subfolder is a part of its parent, and only sibling folders are compared."""
    packages = {name for name, path in _modules().items() if path.name == "__init__.py"}
    for package in sorted(packages):
        graph = _imports_within(package)
        if package not in (*PACKAGES, "cluster.core", "cluster.features"):
            graph = {name: graph[name] for name in graph if f"{package}.{name}" in packages}
        TopologicalSorter(graph).prepare()


def test_the_core_names_no_feature() -> None:
    """A module that is loaded by its name would escape import-linter."""
    core = _sources("cluster/core")
    assert [_name(path) for path in core if "cluster.features" in path.read_text()] == []


def test_modules_are_pure_unless_listed() -> None:
    """Pure code imports no clock, randomness, sockets or tasks. A new file is pure by default."""
    listed = {f"{folder}/{name}.py" for folder in IO_MODULES for name in IO_MODULES[folder].split()}
    impure = {
        _name(path)
        for path in _sources(*PACKAGES[1:])
        if _name(path).startswith(PURE_IN_IO_FOLDERS) or not _name(path).startswith(IO_FOLDERS)
        if _io_imports(path)
    }
    assert impure == listed


def test_everything_that_apply_imports_is_pure() -> None:
    """The check starts at the machine and at each operation's function, and is transitive."""
    waiting = [row.function.partition(":")[0] for row in REQUESTS.values() if row.is_operation]
    waiting += [
        name for name in _modules() if name.endswith((".machine.machine", ".machine_plugin"))
    ]
    reached: set[str] = set()
    while waiting:
        module = waiting.pop()
        if module not in reached:
            reached.add(module)
            waiting += (m for m in _dependencies(module) if (module, m) not in NOT_USED_BY_APPLY)
    assert "cluster.core.machine.machine" in reached
    assert sorted(module for module in reached if _io_imports(_modules()[module])) == []


def test_only_one_module_uses_pysyncobj() -> None:
    """Only election.py imports it or uses its private names."""
    users = [
        _name(path)
        for path in _sources(*PACKAGES)
        if "_SyncObj__" in path.read_text()
        or "pysyncobj" in {module.partition(".")[0] for module in _imports(path)}
    ]
    assert users == ["cluster/core/raft/election.py"]


def test_only_three_modules_use_private_names_of_trio() -> None:
    """They may change with any release of trio, so the last module checks them for all three."""
    pattern = re.compile(r"\btrio(\.\w+)*\._\w")
    users = [_name(p) for p in _sources(*PACKAGES) if pattern.search(p.read_text())]
    assert users == [
        "cluster/core/net/socket_callbacks.py",
        "simulation/node/determinism.py",
        "tremula/private_names/of_trio.py",
    ]


def test_outgoing_requests_use_one_send_path() -> None:
    """Outgoing requests pass the address guard of hooks/outgoing/http_client.py, and connections
    are opened by tremula/net/connecting.py. Trace export adapts its library to the latter."""
    clients = {
        "aiohttp", "ftplib", "http.client", "httpcore", "httpcore2", "httpx", "httpx2", "requests",
        "smtplib", "urllib.request", "urllib3", "xmlrpc.client",
    }  # fmt: skip
    connects = re.compile(r"\.(create_connection|open_(connection|tcp_stream|ssl\w*)|connect_ex)\(")
    resolves = re.compile(r"\b(getaddrinfo|socket\.socket)\(")
    sending = [
        _name(path)
        for path in _sources(*PACKAGES)
        if not clients.isdisjoint(name.partition(".util")[0] for name in _imports(path))
        or connects.search(text := path.read_text())
        or (_name(path).startswith(("hooks/", "tremula/")) and resolves.search(text))
    ]
    expected = ["hooks/outgoing/http_client.py", "tremula/net/connecting.py"]
    expected += ["tremula/runtime/interpreter/sockets.py"]  # wraps descriptors that are open
    # The fixtures connect only to loopback ports that they have bound themselves.
    expected += ["tremula/testing/fake_server.py", "tremula/testing/local_cluster.py"]
    assert sending == [*expected, "tremula/tracing/sockets.py"]


def test_data_is_never_executed() -> None:
    """There is no pickle, no eval and no `shell=True`."""
    modules = {"pickle", "marshal", "shelve", "dill", "cloudpickle"}
    calls = {"eval", "exec", "compile", "__import__", "os.system", "os.popen"}
    wrong: list[str] = []
    for path in _sources(*PACKAGES):
        wrong += [f"{_name(path)}: {m}" for m in _imports(path) if m.partition(".")[0] in modules]
        for node in _nodes(path):
            if not isinstance(node, ast.Call):
                continue
            called = ast.unparse(node.func)
            if called in calls:
                wrong.append(f"{_name(path)}:{node.lineno} calls {called}")
            if called == "HooksConfig":
                continue  # its `shell` is the section [hooks.shell]
            for keyword in node.keywords:
                if keyword.arg == "shell" and ast.unparse(keyword.value) != "False":
                    wrong.append(f"{_name(path)}:{node.lineno} passes shell=")
    # These pass the user's compiled modules between its own processes, as `__pycache__` does.
    saved_code = [
        f"tremula/runtime/loading/saved_{name}.py: marshal" for name in ("code", "imports")
    ]
    assert wrong == saved_code


def test_event_data_is_read_by_name() -> None:
    """tremula/events/event.py names the positions, so nothing counts or unpacks them."""
    by_position = re.compile(r"\.data\[[ :]*\d|, \*?\w+ = [\w.]+\.data$")
    wrong = [
        f"{_name(path)}: {line.strip()}"
        for path in _sources(*PACKAGES, "proofs")
        for line in path.read_text().splitlines()
        if ".data" in line and by_position.search(line)
    ]
    assert wrong == []


def test_only_entry_points_read_the_environment() -> None:
    """All other code gets what it needs as arguments."""
    reading = [
        f"{_name(path)}:{node.lineno}"
        for path in _sources(*PACKAGES)
        if not _name(path).startswith(READS_ENVIRONMENT)
        for node in _nodes(path)
        if isinstance(node, ast.Attribute) and node.attr in ("environ", "getenv")
        if ast.unparse(node.value) == "os"
    ]
    assert reading == []


def test_every_module_has_a_docstring() -> None:
    """This includes test modules. Only empty files have none."""
    undocumented = [
        _name(path)
        for path in _sources(*PACKAGES, *DEVELOPMENT)
        if path.read_text().strip() and not ast.get_docstring(_tree(path))
    ]
    assert undocumented == []


def test_every_test_has_a_docstring() -> None:
    """The docstring describes the behaviour that the test checks."""
    undocumented = [
        f"{_name(path)}: {function.name}"
        for path in _sources("tests")
        for function in _functions(path)
        if function.name.startswith("test_") and not ast.get_docstring(function)
    ]
    assert undocumented == []


def test_files_and_functions_stay_small() -> None:
    """A file has at most 600 lines and a function body 70. CLI options make signatures long."""
    large: list[str] = []
    for path in _sources(*PACKAGES, "examples", *DEVELOPMENT):
        lines = len(path.read_text().splitlines())
        if lines > LINES_MAX:
            large.append(f"{_name(path)}: {lines} lines")
        for function in _functions(path):
            size = (function.end_lineno or function.lineno) - function.body[0].lineno + 1
            if size > FUNCTION_LINES_MAX:
                large.append(f"{_name(path)}: {function.name} has {size} lines")
    assert large == []


def test_no_file_has_a_vague_name() -> None:
    """A file is named after its one job."""
    vague = {"utils", "util", "common", "helpers", "helper", "manager", "misc"}
    assert [_name(p) for p in _sources(*PACKAGES, *DEVELOPMENT) if p.stem in vague] == []
