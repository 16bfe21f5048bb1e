"""Runs `deploy_check` in child processes, unless the deployment itself runs in this process.

One child imports the previous code and another the new code. They stay alive between checks, so
that a reload can check the latest transactions within milliseconds.

A check that could not run has not passed. If a request builder or a validator hangs or crashes, the
transaction that was being checked is an obstacle. So is a transaction whose unsent requests the
previous code could not be asked for. An error in the check itself refuses the deploy too.
"""

import os
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from enum import IntEnum
from functools import partial
from pathlib import Path
from typing import IO, BinaryIO, Final, NamedTuple

import msgspec

from raytx.app_code.import_path import code_path, import_path
from raytx.app_code.user_code import describe_failure, failed_in_app
from raytx.application.app import App, load_app
from raytx.application.input_shape import Shape, shape_of
from raytx.application.participant import NOT_ON_A_DIRECTORY, refuse_own_tables
from raytx.definitions.definition import newest
from raytx.definitions.settings import Settings
from raytx.deploy.check.app_definitions import (
    changed_defaults,
    definitions_of,
    is_unchanged,
    left_out_warnings,
    stored_definitions,
)
from raytx.deploy.check.deploy_check import next_requests, obstacles_of, open_steps, unfinished_in
from raytx.deploy.check.migration_check import (
    MigrationTrials,
    applied_migrations,
    migration_obstacles,
    one_way_warnings,
)
from raytx.deploy.check.obstacles import Obstacle, refuse
from raytx.deploy.check.release_check import DeployClock, ReleaseCheck
from raytx.deploy.check.replay_check import NextRequests
from raytx.deploy.check.required_fields import (
    CallerSchemas,
    caller_schemas,
    recorded_schemas,
    required_field_warnings,
)
from raytx.deploy.code_copy import DeployedCode, entries_of, fetch_code
from raytx.deploy.databases.open_votes import noted_votes
from raytx.deploy.databases.own_databases import (
    check_database,
    refuse_ignored_settings,
    worker_counts,
)
from raytx.deploy.input_rules import input_rules_of
from raytx.deploy.processes.child_process import Child, Reporter, read_result, start_importer
from raytx.deploy.record import START_S_MAX
from raytx.errors import DefiniteError, InvariantViolation, RaytxError, config_error
from raytx.orchestrator.transaction_log.names import check_faults
from raytx.patience import stretched
from raytx.storage.engines import place_at
from raytx.storage.log_rows import PINS, decode_pins
from raytx.storage.place import Definitions, InputRules, Place, directory_errors
from raytx.telemetry.event_log import log_event
from raytx.version import VERSION

# How long the app's code may run while one transaction is checked.
TRANSACTION_S_MAX: Final = 5.0
# After this many transactions have hung or crashed, the remaining ones are not tried.
SKIPPED_MAX: Final = 3
# The environment variable with the digest of a previous release that the check must do without.
SKIP_RELEASE: Final = "RAYTX_SKIP_RELEASE"


class Release(NamedTuple):
    """The code to check: an app, and the digest and import path entries of its copy."""

    app: str
    digest: str
    entries: Sequence[str]


class Outline(msgspec.Struct, frozen=True):
    """What a supervisor must know of an app that it cannot import, having imported an older one.

    `raytx` is the version of raytx that the app runs with.
    """

    raytx: str
    services: list[str]
    input_shapes: dict[str, Shape]
    definitions: Definitions
    workers: dict[str, int] = {}
    input_rules: InputRules | None = None


def release_of(data_dir: Path, app_path: str, code: DeployedCode | None) -> Release:
    """Describe a copy of the code, or without one, the files that this process would import."""
    if code is None:
        return Release(app_path, digest="", entries=code_path())
    return Release(app_path, code.digest, entries_of(data_dir, code))


def check_deploy(
    place: Place,
    app_path: str,
    code: DeployedCode | None,
    entries: Sequence[str],
    progress: Callable[[str], None] = lambda _: None,
    *,
    definitions: Definitions | None = None,
) -> None:
    """Refuse code that would change an open transaction, or whose state migrations fail.

    The result is final only if no transaction can begin during or after the check. The app is
    imported from `code`, or from the original files if `code` is None, and then from `entries`. If
    the caller passes the new `definitions` and the code is unchanged, no child process is started.

    Raises:
        DefiniteError: E_CONFIG, listing every obstacle with its remedy; E_STORE_REFUSED;
            E_DATA_DIR.
        IndefiniteError: E_UNREACHABLE if the database does not answer.
    """
    release = release_of(place.path, app_path, code)
    with closing(Checker(place, release, entries, progress)) as checker:
        found = checker.obstacles() if _must_check(place, definitions) else []
        refuse(
            [*found, *(checker.migration_obstacles() if _may_migrate(place, definitions) else ())]
        )


@contextmanager
def _explaining_crashes() -> Iterator[None]:
    """Turn an unexpected error into a refusal that says where the fault is."""
    try:
        yield
    except RaytxError:
        raise
    except (Exception, InvariantViolation) as error:
        traceback.print_exc()
        fault = "This is a fault in raytx, and not in your app: report it with the traceback above"
        if failed_in_app(error):
            fault = "The traceback above leads into your app or a library"
        raise config_error(
            f"the deploy check could not run ({describe_failure(error)}), so nothing is deployed. "
            f"{fault}. Meanwhile, run the previous code, which needs no check, and deploy again "
            "when its open transactions have ended"
        ) from error


@_explaining_crashes()
def obstacles_of_loaded(place: Place, app: App, definitions: Definitions) -> list[Obstacle]:
    """Run the checks of `check_deploy` in this process, which has already loaded the new code."""
    found: list[Obstacle] = []
    if _must_check(place, definitions):
        with (
            closing(
                Checker(place, Release(app="", digest=definitions.code, entries=()), import_path())
            ) as checker,
            checker.previous_requests(None) as requests,
            Path(requests).open("rb") as file,
        ):
            found += obstacles_of(place, app, definitions, _read_requests(file))
    if _may_migrate(place, definitions):
        found += migration_obstacles(place, app, lambda text: log_event("migrating", message=text))
    return found


def _must_check(place: Place, definitions: Definitions | None) -> bool:
    if place.manifest() is None:
        return False
    before = stored_definitions(place)
    if is_unchanged(before, definitions):
        return False
    if (
        before
        and before.databases
        and (not definitions or any(changed_defaults(before, definitions)))
    ):
        return True
    with closing(place.read_log_of_any_release()) as log:
        if unfinished_in(log) or decode_pins(log.meta.get(PINS)):
            return True
    return any(open_steps(place)) or any(noted_votes(place).values())


def _may_migrate(place: Place, definitions: Definitions | None) -> bool:
    if place.manifest() is None or is_unchanged(stored_definitions(place), definitions):
        return False
    return definitions is None or definitions.state_migrations != applied_migrations(place)


class Checker(ReleaseCheck):
    """Checks a release against a data location, as often as needed, until it is closed.

    The children import from the release's entries first, and then from `entries`. The methods raise
    the same errors as `check_deploy`, but return the obstacles.
    """

    def __init__(
        self,
        place: Place,
        release: Release,
        entries: Sequence[str],
        progress: Callable[[str], None] = lambda _: None,
    ) -> None:
        super().__init__(place, progress, DeployClock())
        self._new = _Child(place, release, entries)
        self._old = None
        # Why the previous code cannot be asked, once that has failed.
        self._old_failure = ""
        before = stored_definitions(place)
        self._old_digest = before.code if before else ""
        is_needed = self._old_digest not in (release.digest, os.environ.get(SKIP_RELEASE))
        if before and is_needed and (code := fetch_code(place, before.code)):
            self._old = _Child(place, release_of(place.path, before.app, code), entries)

    def start(self) -> None:
        """Have both children begin their imports, instead of waiting until they are needed."""
        for child in filter(None, (self._new, self._old)):
            child.start()

    def outline(self, *, checks_settings: bool) -> Outline:
        """Describe the new app, or raise E_CONFIG if it does not fit the deployment.

        The services' own settings come from the environment, so only a supervisor checks them.
        """
        job = _Job.OUTLINE_AND_SETTINGS if checks_settings else _Job.OUTLINE
        return msgspec.json.decode(self._ask(job, "imports the app"), type=Outline)

    def obstacles(self, only: Collection[str] | None = None) -> list[Obstacle]:
        if only is None:
            with closing(self._place.read_log_of_any_release()) as log:
                count = len(unfinished_in(log))
            self._progress(f"checking the code against open transactions ({count:,})")
        with self.previous_requests(only) as requests:
            task = _Task(_Job.CHECK, requests, None if only is None else sorted(only))
            found, crashed = _run(self._new, task, self._progress)
        return [*found, *self._crash_obstacles(crashed, only)]

    def _crash_obstacles(self, crashed: list[str], only: Collection[str] | None) -> list[Obstacle]:
        if not crashed:
            return []
        rest = self._ids_after(crashed[-1], only) if len(crashed) == SKIPPED_MAX else []
        message = (
            f"transaction {crashed[0]} cannot be checked, because the process that replays it with "
            "the new code hangs or crashes: fix the code, or run the previous code and cancel the "
            "transaction"
        )
        return [Obstacle(message, [*crashed, *rest])]

    def _ids_after(self, last: str, only: Collection[str] | None) -> list[str]:
        with closing(self._place.read_log_of_any_release()) as log:
            ids = {txn.id for txn in unfinished_in(log) if txn.id > last}
        return sorted(ids if only is None else ids.intersection(only))

    def migration_obstacles(self) -> list[Obstacle]:
        """Try the new state migrations, and audit the result."""
        answer = self._ask(_Job.TRY_MIGRATIONS, "tries the state migrations")
        return msgspec.json.decode(answer, type=list[Obstacle])

    def latest_migration_obstacles(self) -> list[Obstacle]:
        answer = self._ask(_Job.RETRY_MIGRATIONS, "tries the state migrations")
        return msgspec.json.decode(answer, type=list[Obstacle])

    def warnings(self) -> list[str]:
        """Describe the risks of deploying a release that has no obstacles."""
        decode = msgspec.json.Decoder(CallerSchemas).decode
        old = None
        with suppress(DefiniteError):
            old = self._old.ask(_Task(_Job.CALLER_SCHEMAS), self._progress) if self._old else None
        record = self._place.record()
        before = decode(old) if old else recorded_schemas(record.input_shapes if record else {})
        after = decode(self._ask(_Job.CALLER_SCHEMAS, "imports the app"))
        of_app = self._ask(_Job.WARNINGS, "imports the app")
        return [*msgspec.json.decode(of_app), *required_field_warnings(before, after)]

    @contextmanager
    def previous_requests(self, only: Collection[str] | None) -> Iterator[str]:
        """Yield the name of a file with the requests that the previous code has yet to send."""
        with ExitStack() as stack:
            with directory_errors(self._place.path):
                file = tempfile.NamedTemporaryFile(prefix=".requests-", dir=self._place.path)  # noqa: SIM115 - entered below
            stack.enter_context(file)
            unknown = self._ask_previous(file.name, only)
            file.seek(0, os.SEEK_END)
            for requests in unknown:
                file.write(msgspec.json.encode(requests) + b"\n")
            file.flush()
            yield file.name

    def _ask_previous(self, file: str, only: Collection[str] | None) -> list[NextRequests]:
        """Have the previous code fill a file, and return entries for whatever it has not reached.

        A transaction on which that code crashes has no requests, and the new code may be its fix.
        """
        if self._old is not None:
            task = _Task(_Job.NEXT_REQUESTS, file, None if only is None else sorted(only))
            try:
                _, crashed = _run(self._old, task, lambda _: None)
            except DefiniteError as error:
                os.truncate(file, 0)
                self._old_failure = error.message
                self._old.close()
                self._old = None
            else:
                if len(crashed) < SKIPPED_MAX:
                    return []
                rest = self._ids_after(crashed[-1], only)
                return self._unknown_requests(rest, "it keeps hanging or crashing")
        if not self._old_failure:
            return []
        return self._unknown_requests(self._ids_after("", only), self._old_failure)

    def _unknown_requests(self, ids: Sequence[str], reason: str) -> list[NextRequests]:
        failure = (
            "its unsent requests must be compared with those of the previous code, which fails "
            f"({reason}). Let the transaction end under the previous code and its packages, or "
            f"cancel it. If you are sure that those requests are unchanged, start raytx with "
            f"{SKIP_RELEASE}={self._old_digest}"
        )
        return [NextRequests(txn, {}, failure=failure) for txn in ids]

    def close(self) -> None:
        for child in filter(None, (self._new, self._old)):
            child.close()

    def _ask(self, job: _Job, doing: str) -> str:
        answer = self._new.ask(_Task(job), self._progress)
        if answer is None:
            raise self._new.has_exited(doing)
        return answer


class _Job(IntEnum):
    OUTLINE = 0
    OUTLINE_AND_SETTINGS = 1
    NEXT_REQUESTS = 2
    CHECK = 3
    TRY_MIGRATIONS = 4
    RETRY_MIGRATIONS = 5
    WARNINGS = 6
    CALLER_SCHEMAS = 7


class _Task(msgspec.Struct):
    """A job for a child process.

    NEXT_REQUESTS writes one `NextRequests` per line to the file `requests`, and CHECK compares the
    new code with that file. `after` is the id of the last transaction that was skipped, and the
    child resumes after that transaction.
    """

    job: _Job
    requests: str = ""
    only: list[str] | None = None
    after: str = ""


class _Child:
    """A process that has imported a release. It is started on demand, and again after a crash."""

    def __init__(self, place: Place, release: Release, entries: Sequence[str]) -> None:
        arguments = [str(place.path), release.app, release.digest]
        self._start = partial(
            start_importer,
            __spec__.name,
            arguments,
            entries,
            release.entries,
            stdin=subprocess.PIPE,
        )
        self._running: tuple[Child, BinaryIO] | None = None
        self._status = 0

    def start(self) -> tuple[Child, BinaryIO]:
        self._running = self._running or self._start()
        return self._running

    def ask(self, task: _Task, progress: Callable[[str], None]) -> str | None:
        """Return the child's answer, or None if the child has exited without one."""
        process, pipe = self.start()
        assert process.stdin is not None
        with ExitStack() as on_failure:
            on_failure.callback(self.close)
            with suppress(BrokenPipeError):
                process.stdin.write(msgspec.json.encode(task) + b"\n")
                process.stdin.flush()
            if (answer := read_result(pipe, progress)) is None:
                self._status = process.wait()
            else:
                on_failure.pop_all()
            return answer

    def has_exited(self, doing: str) -> DefiniteError:
        return config_error(
            f"app: the process that {doing} exited with code {self._status}: see above"
        )

    def close(self) -> None:
        if self._running is not None:
            (process, pipe) = self._running
            self._running = None
            with suppress(BrokenPipeError), process, pipe:
                process.kill()


def _run(
    child: _Child, task: _Task, progress: Callable[[str], None]
) -> tuple[list[Obstacle], list[str]]:
    """Run a task; return its obstacles, and the transactions on which the child hung or crashed."""
    found = list[Obstacle]()
    crashed = list[str]()
    for _ in range(SKIPPED_MAX):
        # The child reports each transaction that it starts on, and each obstacle.
        lines: list[str] = []
        answer = child.ask(task, lines.append)
        notes = [msgspec.json.decode(line, type=str | Obstacle) for line in lines]
        found += [note for note in notes if isinstance(note, Obstacle)]
        if answer is not None:
            return found, crashed
        task.after = next((note for note in reversed(notes) if isinstance(note, str)), "")
        if not task.after:
            raise child.has_exited("checks the app against open transactions")
        crashed.append(task.after)
        progress(f"transaction {task.after} is not checked: the check hangs or crashes on it")
    progress(f"transactions after {task.after} are not checked either, apart from their steps")
    return found, crashed


def _read_requests(file: IO[bytes]) -> Iterator[NextRequests]:
    decode = msgspec.json.Decoder(NextRequests).decode
    return (decode(line) for line in file if line.endswith(b"\n"))


class _Worker:
    """The child's side."""

    def __init__(self, reporter: Reporter, data: str, app_path: str, digest: str) -> None:
        self._reporter = reporter
        self._place = place_at(data)
        self._app_path = app_path
        _limit_time(START_S_MAX)
        self._app = load_app(app_path)
        _limit_time(0)
        self._definitions = definitions_of(self._app, app_path, digest)
        self._trials = MigrationTrials(self._place, self._app, reporter.progress)

    def answer(self, task: _Task) -> object:
        place = self._place
        app = self._app
        match task.job:
            case _Job.NEXT_REQUESTS:
                self._write_requests(task)
            case _Job.CHECK:
                self._check(task)
            case _Job.TRY_MIGRATIONS:
                return list(migration_obstacles(place, app, self._reporter.progress))
            case _Job.RETRY_MIGRATIONS:
                return self._trials.obstacles()
            case _Job.WARNINGS:
                return [*one_way_warnings(place, app), *left_out_warnings(place, app)]
            case _Job.CALLER_SCHEMAS:
                return caller_schemas(app)
            case _Job.OUTLINE | _Job.OUTLINE_AND_SETTINGS:
                return self._outline(checks_settings=task.job is _Job.OUTLINE_AND_SETTINGS)
        return None

    def _outline(self, *, checks_settings: bool) -> Outline:
        app = self._app
        running = self._place.running()
        if not self._place.is_shared:
            refuse_own_tables(app.services, NOT_ON_A_DIRECTORY)
        if running is not None:
            check_faults(Settings.model_validate(running.all_settings).faults, app)
        if checks_settings:
            for service in app.services:
                service.check_settings()
            for name in app.databases:
                check_database(app, name)
            refuse_ignored_settings(app)
        shapes = {name: shape_of(flow) for name, flow in newest(app.flows).items()}
        workers = worker_counts(app)
        rules = input_rules_of(app, self._app_path)
        return Outline(VERSION, list(app.by_service), shapes, self._definitions, workers, rules)

    def _write_requests(self, task: _Task) -> None:
        built = next_requests(self._place, self._app, task.after, self._starting, only=task.only)
        with Path(task.requests).open("ab") as file:
            for requests in built:
                file.write(msgspec.json.encode(requests) + b"\n")
                # Flush now, because the next transaction may crash this process.
                file.flush()

    def _check(self, task: _Task) -> None:
        with Path(task.requests).open("rb") as file:
            for obstacle in obstacles_of(
                self._place,
                self._app,
                self._definitions,
                _read_requests(file),
                only=task.only,
                after=task.after,
                starting=self._starting,
            ):
                self._note(obstacle)

    def _starting(self, transaction: str) -> None:
        self._note(transaction)
        _limit_time(TRANSACTION_S_MAX if transaction else 0)

    def _note(self, note: str | Obstacle) -> None:
        self._reporter.progress(msgspec.json.encode(note).decode())


def _limit_time(seconds: float) -> None:
    # Rely on the default action of SIGALRM, which kills the process even while the app's code holds
    # the GIL in a loop.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.setitimer(signal.ITIMER_REAL, seconds and stretched(seconds))


def _main(data: str, app_path: str, digest: str, pipe: str) -> None:
    os.set_inheritable(int(pipe), False)
    reporter = Reporter(int(pipe))
    # Keep the tasks away from an app that reads its standard input.
    with os.fdopen(os.dup(0), "rb") as tasks:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        try:
            with _explaining_crashes():
                worker = _Worker(reporter, data, app_path, digest)
                for line in tasks:
                    answer = worker.answer(msgspec.json.decode(line, type=_Task))
                    reporter.answer(msgspec.json.encode(answer).decode())
        except RaytxError as error:
            reporter.error(error)
    # Threads that the app has started must not keep the process alive.
    os._exit(0)


if __name__ == "__main__":
    _main(*sys.argv[1:])
