"""Rules for imports, purity, verdicts and sizes. Each returns what breaks it in a source file."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from functools import cache
from graphlib import CycleError, TopologicalSorter
from itertools import combinations
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

import raytx.deploy
import raytx.testing
from raytx.orchestrator.core.policy.verdicts import AnyVerdict

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("orchestrator", "actors", "loadgen", "raytx", "benchmarks")
STATEMENTS_MAX = 40
STATEMENTS_USUAL = 15
USUAL_SHARE = 0.9
CORE = PurePosixPath("orchestrator/core")
POLICY = PurePosixPath("orchestrator/core/policy")
CORE_COMPLEXITY_MAX = 15
POLICY_COMPLEXITY_MAX = 10

FORBIDDEN_NAMES = frozenset(
    {"util", "utils", "helper", "helpers", "common", "manager", "misc", "base2"}
)
IMPURE_CALLS = frozenset({"open", "print", "input", "exec", "eval", "__import__", "breakpoint"})
CLOCK_METHODS = frozenset({"now", "utcnow", "today"})
PURE_LIBRARIES = frozenset(
    {
        "abc",
        "graphlib",
        "contextlib",
        "copy",
        "__future__",
        "bisect",
        "collections",
        "dataclasses",
        "datetime.timedelta",
        "enum",
        "functools",
        "hashlib",
        "heapq",
        "inspect",
        "itertools",
        "math",
        "msgspec",
        "operator",
        "pydantic",
        "re",
        "struct",
        "types",
        "typing",
        "typing_extensions",
        "zlib",
    }
)
PURE = frozenset(
    {"wire", "retry", "histogram", "definitions", "shared_policy", "orchestrator.core"}
)
PURE_OWN = PURE | {
    *("errors", "limits", "values", "hazards.rules"),
    *(f"app_code.{name}" for name in ("coroutines", "flow_log", "time_limit", "user_code")),
}
# The database protocol also counts crashes, with an object that its caller provides.
PURE_IN_PROTOCOL = frozenset(
    {
        "actors.runtime.databases.protocol",
        "actors.runtime.steps",
        "actors.runtime.handlers.suspects",
        "storage.place.Loss",
    }
)
PROTOCOL = PurePosixPath("actors/runtime/databases/protocol")
WITHOUT_PSYCOPG = frozenset(
    f"actors.runtime.databases.{name}"
    for name in ("protocol", "port", "dialect", "connector", "access", "lanes", "mysql")
)
# psycopg itself, and the code that passes its types on.
PSYCOPG = frozenset(
    {
        *("psycopg", "psycopg2", "storage.postgres", "lending.session"),
        *("lending.drivers", "lending.link.PsycopgLink", "lending.link.TransactionStatus"),
    }
)
FOR_ANY_DRIVER = frozenset(
    f"lending.drivers.driver_errors.{name}" for name in ("chain_of", "package_of", "unwrapped")
)
DATABASE_LAYERS = (
    *("protocol", "port", "dialect", "attributes", "adapters", "connector", "access", "lanes"),
    *("mysql", "postgres", "web"),
)
RUNTIME_LAYERS = (
    *("handler_state", "steps", "stored_state", "handlers", "providers", "subflows"),
    *("queries", "rounds", "turns", "locking"),
    *(f"databases.{name}" for name in DATABASE_LAYERS),
    *("sql", "service_kinds", "migrations", "under_test", "metrics", "tracing", "inquiries"),
    *("process", "participant_actor", "service_actor", "database_actor", "worker_actor"),
)
SCRATCH_LAYERS = (
    *("scratch_servers", "schema_scripts", "scratch_database", "app_database", "table_contents"),
    *("postgres_scratch", "mysql_scratch"),
)
CONTRACT_LAYERS = (
    *("report", "suspicions", "side_effects", "events", "harness", "rules"),
    *("forked", "provider_calls", "databases", "flows", "subflows", "slow_patterns", "clean_run"),
    *("undos", "direct_undos", "rival_orders", "false_not_sent"),
    *("branch", "further_runs", "further_samples", "check"),
)
SIMULATION_LAYERS = (
    *("seeded_random", "fault_options", "decoders", "layers", "workload", "horizon"),
    *("observers", "stores", "world", "processes", "clusters", "checks", "callers"),
    *("schedule", "simulator", "search", "sweeps", "databases", "scenario"),
)
TESTING_LAYERS = (
    *("budget", "minimum", "clock", "fake_limits", "fakes", "outside", "benches"),
    *("disk", "postgres_server"),
    *("databases", *(f"databases.{name}" for name in SCRATCH_LAYERS)),
    *("private_databases", "temporary_servers"),
    *("contract", *(f"contract.{name}" for name in CONTRACT_LAYERS)),
    *("simulation", *(f"simulation.{name}" for name in SIMULATION_LAYERS)),
    *("race_check", "finding_texts", "run_all", "run_report"),
)
# The package's docstring lists its parts in their order.
DEPLOY_LAYERS = tuple(
    name
    for names in re.findall(r"^- (.*?): ", raytx.deploy.__doc__, re.MULTILINE)
    for name in re.findall(r"\w+", names)
)
# A folder or file imports only from itself and from the entries before it.
LAYERS = (
    "hazards",
    "lending",
    "version",
    "errors",
    "limits",
    "patience",
    "values",
    "app_code.write_guard",
    "app_code.import_path",
    "app_code.user_code",
    "app_code.time_limit",
    "extras",
    "app_code.threads",
    "app_code.interruption",
    "app_code.cpu_limit",
    "app_code.coroutines",
    "app_code.flow_log",
    "app_code",
    "retry",
    "wire.reasons",
    "wire.stored_messages",
    "wire",
    "definitions",
    "histogram",
    "shared_policy",
    "telemetry",
    "storage",
    "rpc",
    "application",
    "runtime",
    "orchestrator.core",
    "orchestrator.transaction_log",
    "orchestrator.shard",
    # A part of the runtime that is not listed can import no other.
    "actors.runtime",
    *(f"actors.runtime.{name}" for name in RUNTIME_LAYERS),
    "actors.service",
    "actors.http_service",
    "actors.sql_service",
    "actors.database_service",
    "actors.web_service",
    "django_orm",
    # A part of `deploy` that is not listed can import no other.
    "deploy",
    *(f"deploy.{name}" for name in DEPLOY_LAYERS),
    "doctor",
    "client",
    "orchestrator",
    "actors.models",
    "actors.accounting",
    "actors.shop",
    "actors",
    "tables",
    "admin",
    "web_safety",
    "console",
    "serve",
    "checkers",
    "project",
    *(f"testing.{name}" for name in TESTING_LAYERS),
    "testing",
    "pytest_plugin",
    "loadgen.evidence",
    "loadgen.workloads",
    "loadgen.clients",
    "loadgen.timeline",
    "loadgen.checker",
    "loadgen.chaos",
    "loadgen.results",
    "loadgen",
    "cli",
    "raytx",
    "benchmarks",
)
# These modules use coroutines only for flows, which no event loop runs, and datetimes only for
# `Tx.now`.
DRIVEN_BY_HAND = {
    *(PurePosixPath(f"raytx/definitions/{name}.py") for name in ("tx", "asked")),
    *(CORE / f"flows/{name}.py" for name in ("run", "what_if")),
}
# Everything that the shards, the log and the services share.
BASE = frozenset(name.partition(".")[0] for name in LAYERS[: LAYERS.index("orchestrator.core")])
ENGINE = BASE | {"orchestrator", "actors.runtime", "deploy", "client", "admin"}
RAY_EDGE = PurePosixPath("raytx/deploy/supervisor/launcher.py")
# The benchmarks compare raytx with plain Ray actors.
RIVALS = "benchmarks"
ENFORCEMENT = CORE / "commit/enforcement.py"
# The methods that carry out a verdict. Only `ENFORCEMENT` may use them.
ENFORCING = frozenset(
    {
        *("fail_step", "propose_abort", "park_order", "park_finish", "renew_deadline", "rerun"),
        *("replace_calls", "stop_replacing", "begin_rewind", "pause_flow", "forget_failure"),
        *("refuse_waiter", "enqueue_waiter", "dequeue_waiter", "ask_again", "wait_again"),
        *("step_aside", "resume_flow"),
    }
)
# These are steps of those methods, so the modules that are named here may use them too.
ENFORCING_STEPS = {
    "stop_for_parking": {"parking"},
    "park_step": {"parking", "finishing"},
    "suspend": {"locking_steps"},
    "await_hold": {"held_keys"},
    "restart_execution": {"locking_steps"},
    "end_at_limit": {"driver"},
}
VERDICTS = frozenset(verdict.__name__ for verdict in AnyVerdict.__subclasses__())
MESSAGE_DECODER = PurePosixPath("raytx/wire/stored_messages.py")
MESSAGE_USERS = (ENGINE | {"console"}) - {"hazards", "lending", "deploy"}
# Reports for operators quote and group failures, but no order depends on them.
REPORT_READER = PurePosixPath("raytx/admin/message_details.py")
# The first two fill in the fields that a stored record lacks.
STORED_MESSAGE_USERS = frozenset(
    {"wire.messages", "wire.records", "orchestrator.core.locks.held_keys"}
)
# This module explains exceptions, whose messages have not been stored yet.
EXCEPTION_READER = CORE / "flows/moves.py"
TEXT_METHODS = frozenset(
    {"startswith", "endswith", "partition", "rpartition", "split", "replace", "find", "index"}
)
PATTERN_METHODS = frozenset({"match", "fullmatch", "search", "findall"})
PATCHES = PurePosixPath("raytx/lending/patches.py")
# This script runs before raytx can be imported.
RAY_WORKER = PurePosixPath("raytx/deploy/processes/ray_worker.py")
# Python means these to be assigned.
SETTINGS_OF_PYTHON = frozenset({"sys.argv", "sys.path", "sys.stdout", "sys.stderr"})
MODULE_FINDERS = frozenset({"import_module", "resolve_name", "sys.modules.get"})
PYTHON_BLOCK = re.compile(r"^```(?:python|py)\n(.*?)^```", re.MULTILINE | re.DOTALL)

Source = tuple[PurePosixPath, ast.Module, str]


@cache
def nodes_of(tree: ast.AST) -> list[ast.AST]:
    return list(ast.walk(tree))


def sample(path: str, text: str) -> Source:
    tree = ast.parse(text)
    # This folder is part of two packages, so it needs relative imports.
    if path.startswith("raytx/lending/"):
        for node in nodes_of(tree):
            if isinstance(node, ast.ImportFrom) and node.level:
                parts = [*path.split("/")[: -node.level], node.module]
                node.module = ".".join(filter(None, parts))
                node.level = 0
    return PurePosixPath(path), tree, text


def imported(tree: ast.Module) -> Iterator[str]:
    """Names of imported modules and of the names imported from them, without `raytx.`."""
    for node in nodes_of(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name.removeprefix("raytx.") for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "relative imports hide where a module lies"
            yield from (
                f"{node.module}.{alias.name}".removeprefix("raytx.") for alias in node.names
            )


def is_part_of(name: str, modules: frozenset[str]) -> bool:
    return any(name == module or name.startswith(f"{module}.") for module in modules)


def is_pure(path: PurePosixPath) -> bool:
    return is_part_of(module_of(path), PURE) or (
        path == PurePosixPath("actors/runtime/steps/ledger.py") or path.parent == PROTOCOL
    )


def module_of(path: PurePosixPath) -> str:
    """The name of a file's module, without `raytx.`."""
    return ".".join(path.with_suffix("").parts).removesuffix(".__init__").removeprefix("raytx.")


@cache
def layer_of(name: str) -> int:
    """Return a module's position in `LAYERS`."""
    return LAYERS.index(
        max((layer for layer in LAYERS if is_part_of(name, frozenset({layer}))), key=len)
    )


def wrong_imports(source: Source) -> list[str]:
    """Return the imports of modules that come later in `LAYERS`."""
    path, tree, _ = source
    own = layer_of(module_of(path))
    return [
        f"{path} imports {name}"
        for name in imported(tree)
        if is_part_of(name, frozenset(LAYERS)) and layer_of(name) > own
    ]


def crossings(source: Source) -> list[str]:
    """Return the imports of services from the orchestrator. The two only exchange messages."""
    path, tree, _ = source
    names = imported(tree) if path.parts[0] == "actors" else ()
    orchestrator = frozenset({"orchestrator"})
    return [f"{path} imports {name}" for name in names if is_part_of(name, orchestrator)]


def import_cycle(modules: Iterable[Source]) -> list[str]:
    """Files that form an import cycle, including imports in functions or only for types."""
    trees = {module_of(path): tree for path, tree, _ in modules}
    graph = {
        module: {
            name if name in trees else name.rpartition(".")[0] for name in imported(tree)
        }.intersection(trees)
        - {module}
        for module, tree in trees.items()
    }
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return error.args[1]
    return []


def stray_sqlite(source: Source) -> list[str]:
    """Imports of sqlite3 outside of its engine."""
    path, tree, _ = source
    return [
        f"{path} imports {name}"
        for name in imported(tree)
        if is_part_of(name, frozenset({"sqlite3", "_sqlite3"}))
        and not path.is_relative_to("raytx/storage/sqlite")
    ]


def stray_psycopg(source: Source) -> list[str]:
    """Imports of psycopg's types in MySQL's dialect, or in the code that all dialects share."""
    path, tree, _ = source
    names = set(imported(tree)) if is_part_of(module_of(path), WITHOUT_PSYCOPG) else set()
    return [
        f"{path} imports {name}" for name in names - FOR_ANY_DRIVER if is_part_of(name, PSYCOPG)
    ]


def impurities(source: Source) -> list[str]:
    """Use of clock, randomness, files, network or processes in a module that must be pure."""
    path, tree, _ = source
    found = [
        f"{path} imports {name}"
        for name in imported(tree)
        if not is_part_of(name, PURE_LIBRARIES | PURE_OWN)
        and not (path.parent == PROTOCOL and is_part_of(name, PURE_IN_PROTOCOL))
        and not (path in DRIVEN_BY_HAND and name.startswith("datetime."))
    ]
    for node in nodes_of(tree):
        if isinstance(node, ast.Call):
            called = node.func
            if isinstance(called, ast.Name) and called.id in IMPURE_CALLS:
                found.append(f"{path}:{node.lineno} calls {called.id}()")
            if isinstance(called, ast.Attribute) and called.attr in CLOCK_METHODS and not node.args:
                found.append(f"{path}:{node.lineno} reads the clock")
        elif isinstance(node, ast.Global) or (
            isinstance(node, (ast.AsyncFunctionDef, ast.Await)) and path not in DRIVEN_BY_HAND
        ):
            found.append(f"{path}:{node.lineno} is no plain function of its arguments")
    return found


def ray_edges(source: Source) -> list[str]:
    """Return the places where a class is made a Ray actor, or its actor options are set."""
    path, tree, _ = source
    found = []
    for node in nodes_of(tree):
        if (
            isinstance(node, ast.Attribute)
            and node.attr == "remote"
            and ast.unparse(node.value) == "ray"
        ):
            found.append(f"{path}:{node.lineno} ray.remote")
        if (
            isinstance(node, ast.Call)
            and isinstance(node.func, ast.Attribute)
            and node.func.attr == "options"
        ):
            found.append(f"{path}:{node.lineno} .options()")
        if (
            isinstance(node, ast.ImportFrom)
            and node.module == "ray"
            and any(alias.name == "remote" for alias in node.names)
        ):
            found.append(f"{path}:{node.lineno} imports ray.remote")
    return found


def function_sizes(source: Source) -> list[tuple[str, int]]:
    """Count the statements of every function, including nested ones but not its docstring."""
    path, tree, _ = source
    found = []
    for node in nodes_of(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            body = node.body[1:] if ast.get_docstring(node) else node.body
            size = sum(isinstance(part, ast.stmt) for one in body for part in ast.walk(one))
            found.append((f"{path}:{node.lineno} {node.name}", size))
    return found


def packed_assignments(source: Source) -> list[str]:
    """Return the statements that do the work of several assignments."""
    path, tree, _ = source
    return [
        f"{path}:{node.lineno} packs assignments"
        for node in nodes_of(tree)
        if isinstance(node, ast.Assign) and is_packed(node)
    ]


def packed_statements(source: Source) -> list[str]:
    """Return the chained assignments, and each `:=` in an `and` or `or`, of the protocol's code."""
    path, tree, _ = source
    if not (path.is_relative_to(CORE) or path.is_relative_to(PROTOCOL)):
        return []
    found = []
    for node in nodes_of(tree):
        if isinstance(node, ast.Assign) and len(node.targets) > 1:
            found.append(f"{path}:{node.lineno} chains assignments")
        elif isinstance(node, ast.BoolOp) and ast.NamedExpr in map(type, ast.walk(node)):
            found.append(f"{path}:{node.lineno} assigns inside a compound condition")
    return found


def is_packed(assignment: ast.Assign) -> bool:
    match assignment:
        case ast.Assign(targets=[_, _, *_], value=ast.Constant()):
            return True
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            is_unpacking = any(isinstance(part, ast.Starred) for part in (*targets, *values))
            return not is_unpacking and not is_swap(targets, values)
    return False


def is_swap(targets: list[ast.expr], values: list[ast.expr]) -> bool:
    """Tell whether two of the values each read the other's target, so neither can go first."""
    written = [ast.unparse(target) for target in targets]
    read = [set(map(ast.unparse, ast.walk(value))) for value in values]
    return any(
        written[first] in read[second] and written[second] in read[first]
        for first, second in combinations(range(len(targets)), 2)
    )


def stray_verdicts(source: Source) -> list[str]:
    """Return where the core makes a verdict outside of `policy`, or carries one out itself."""
    path, tree, _ = source
    if not path.is_relative_to(CORE) or path == ENFORCEMENT:
        return []
    found = []
    for node in nodes_of(tree):
        if isinstance(node, ast.Attribute):
            users = ENFORCING_STEPS.get(node.attr, {path.stem})
            if node.attr in ENFORCING or path.stem not in users:
                found.append(f"{path}:{node.lineno} uses {node.attr}")
        elif isinstance(node, ast.Call) and not path.is_relative_to(POLICY):
            called = ast.unparse(node.func).rpartition(".")[2]
            if called in VERDICTS:
                found.append(f"{path}:{node.lineno} makes a {called}")
    return found


def state_in_policy(source: Source) -> list[str]:
    """Return the imports by which a rule could reach a transaction's mutable state."""
    path, tree, _ = source
    if not path.is_relative_to(POLICY):
        return []
    core = frozenset({module_of(CORE)})
    policy = frozenset({module_of(POLICY)})
    names = (name for name in imported(tree) if is_part_of(name, core))
    return [f"{path} imports {name}" for name in names if not is_part_of(name, policy)]


def complexity(function: ast.AST) -> int:
    """Count a function's paths, including those of `and`, `or` and conditional expressions."""
    paths = 1
    for node in ast.walk(function):
        if isinstance(node, ast.BoolOp):
            paths += len(node.values) - 1
        elif isinstance(node, ast.comprehension):
            paths += 1 + len(node.ifs)
        elif isinstance(
            node, ast.If | ast.IfExp | ast.For | ast.While | ast.ExceptHandler | ast.match_case
        ):
            paths += 1
    return paths


def dense_functions(source: Source) -> list[str]:
    path, tree, _ = source
    if not path.is_relative_to(CORE):
        return []
    limit = POLICY_COMPLEXITY_MAX if path.is_relative_to(POLICY) else CORE_COMPLEXITY_MAX
    return [
        f"{path}:{node.lineno} {node.name} has {complexity(node)} paths"
        for node in nodes_of(tree)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and complexity(node) > limit
    ]


def message_readers(source: Source) -> list[str]:
    """Return where a message's text is searched or taken apart, although it has a reason code."""
    path, tree, _ = source
    is_exempt = path in (MESSAGE_DECODER, REPORT_READER, EXCEPTION_READER)
    if is_exempt or not is_part_of(module_of(path), MESSAGE_USERS):
        return []
    return [
        f"{path}:{node.lineno} reads a message"  # type: ignore[attr-defined]
        for node in nodes_of(tree)
        for text in texts_read_by(node)
        if isinstance(text, ast.Name | ast.Attribute) and ast.unparse(text).endswith("message")
    ]


def stored_message_readers(source: Source) -> list[str]:
    """Return the imports by which new code could decide from the English of stored messages."""
    path, tree, _ = source
    decoder = frozenset({module_of(MESSAGE_DECODER)})
    names = [] if module_of(path) in STORED_MESSAGE_USERS else imported(tree)
    return [f"{path} imports {name}" for name in names if is_part_of(name, decoder)]


def texts_read_by(node: ast.AST) -> list[ast.expr]:
    match node:
        case ast.Call(func=ast.Attribute(attr="replace"), args=[ast.Attribute(attr="holder"), _]):
            # Removing a transaction's id works whatever the wording is.
            return []
        case ast.Call(func=ast.Attribute(value=text, attr=method)) if method in TEXT_METHODS:
            return [text]
        case ast.Call(func=ast.Attribute(attr=method)) if method in PATTERN_METHODS:
            return node.args
        case ast.Compare(ops=[ast.In() | ast.NotIn()]):
            return node.comparators
        case ast.Compare(ops=[ast.Eq() | ast.NotEq()], comparators=[ast.Name() | ast.Constant()]):
            return [node.left]
    return []


def stray_patches(source: Source) -> list[str]:
    """Return where an attribute of another library's module or class is replaced directly."""
    path, tree, _ = source
    if path in (PATCHES, RAY_WORKER) or path.parts[0] == RIVALS:
        return []
    foreign = foreign_names(tree)
    return [
        f"{path}:{node.lineno} patches {ast.unparse(owner)}"  # type: ignore[attr-defined]
        for node in nodes_of(tree)
        if (owner := owner_changed_by(node)) and is_foreign(owner, foreign)
    ]


def owner_changed_by(node: ast.AST) -> ast.expr | None:
    match node:
        case ast.Attribute(ctx=ast.Store()):
            is_setting = node.attr == "__spec__" or ast.unparse(node) in SETTINGS_OF_PYTHON
            return None if is_setting else node.value
        case ast.Call(func=ast.Name(id="setattr") | ast.Attribute(attr="object"), args=[owner, *_]):
            return owner
    return None


def foreign_names(tree: ast.Module) -> set[str]:
    """Return the names that stand for other libraries' modules and classes, with their aliases."""
    names = set()
    for node in nodes_of(tree):
        match node:
            case ast.Import(names=aliases):
                others = (one for one in aliases if not one.name.startswith("raytx"))
                names.update(one.asname or one.name.partition(".")[0] for one in others)
            case ast.ImportFrom(module=str(module), level=0) if not module.startswith("raytx"):
                names.update(one.asname or one.name for one in node.names)
    for node in nodes_of(tree):
        match node:
            case (
                ast.Assign(targets=[ast.Name(id=name)], value=value)
                | ast.AnnAssign(target=ast.Name(id=name), value=value)
                | ast.NamedExpr(target=ast.Name(id=name), value=value)
                | ast.For(target=ast.Name(id=name), iter=ast.Tuple(elts=[value, *_]))
            ) if is_foreign(value, names):
                names.add(name)
    return names


def is_foreign(value: ast.expr | None, foreign: set[str]) -> bool:
    match value:
        case ast.Attribute(value=inner) | ast.NamedExpr(value=inner):
            return is_foreign(inner, foreign)
        case ast.Call(func=function):
            return ast.unparse(function) in MODULE_FINDERS
    return isinstance(value, ast.Name) and value.id in foreign


def nameless_modules(source: Source) -> list[str]:
    """Return the modules whose names describe no concept."""
    path, _, _ = source
    return (
        [str(path)] if {part.removesuffix(".py") for part in path.parts} & FORBIDDEN_NAMES else []
    )


def ambiguous_classes(modules: Iterable[Source]) -> list[str]:
    """Class names that the engine uses twice, or that are also the name of a public class."""
    public = {*raytx.__all__, *raytx.testing.__all__}
    files_of = defaultdict(list)
    for path, tree, _ in modules:
        for node in tree.body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                files_of[node.name].append(path)
    return [
        name
        for name, files in files_of.items()
        if sum(name in public or is_part_of(module_of(file), ENGINE) for file in files) > 1
    ]
