"""Runs `deploy_check` in child processes, unless the deployment itself runs in this process.

A request builder or a validator may hang or crash. The transaction that was being checked is then
skipped, so that it cannot keep a deployment from starting. The running deployment deals with such a
transaction by quarantining it.
"""

import os
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import IO, Final

import msgspec

from raytx.orchestrator.deploy.child_process import Reporter, read_result, start_importer
from raytx.orchestrator.deploy.code_copy import DeployedCode, entries_of, fetch_code
from raytx.orchestrator.deploy.deploy_check import (
    NextRequests,
    check_app,
    definitions_of,
    is_unchanged,
    next_requests,
    open_steps,
    stored_definitions,
    unfinished_in,
)
from raytx.orchestrator.deploy.migration_check import applied_migrations, check_migrations
from raytx.orchestrator.errors import DefiniteError, RaytxError, config_error
from raytx.orchestrator.import_path import code_path, import_path
from raytx.orchestrator.runtime.app import App, load_app
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.place import Definitions, Place, directory_errors
from raytx.orchestrator.telemetry.event_log import log_event

# How long the app's code may run while one transaction is checked.
TRANSACTION_S_MAX: Final = 5.0
# After this many transactions have hung or crashed, all remaining transactions are skipped too.
SKIPPED_MAX: Final = 3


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
        DefiniteError: E_CONFIG, naming the saga, the step or field, and the remedy;
            E_STORE_REFUSED; E_DATA_DIR.
        IndefiniteError: E_UNREACHABLE if the database does not answer.
    """
    digest = code.digest if code else ""
    with _previous_requests(place, definitions, digest, entries, progress) as requests:
        if requests is not None:
            deployed = entries_of(place.path, code) if code else code_path()
            _run(_Task(str(place.path), requests, app_path, digest), entries, deployed, progress)
    if _may_migrate(place, definitions):
        deployed = entries_of(place.path, code) if code else code_path()
        task = _Task(str(place.path), "", app_path, digest)
        if status := _run_child(task, entries, deployed, progress):
            raise config_error(
                f"app: the process that tries the state migrations exited with code {status}: see "
                "above"
            )


def check_loaded_app(place: Place, app: App, definitions: Definitions) -> None:
    """Like `check_deploy`, but run the new code in this process, which has already loaded it."""
    with _previous_requests(place, definitions, definitions.code, import_path()) as requests:
        if requests is not None:
            with Path(requests).open("rb") as file:
                check_app(place, app, definitions, _read_requests(file))
    if _may_migrate(place, definitions):
        check_migrations(place, app, lambda text: log_event("migrating", message=text))


def _may_migrate(place: Place, definitions: Definitions | None) -> bool:
    if place.manifest() is None or is_unchanged(stored_definitions(place), definitions):
        return False
    return definitions is None or definitions.state_migrations != applied_migrations(place)


@contextmanager
def _previous_requests(
    place: Place,
    definitions: Definitions | None,
    digest: str,
    entries: Sequence[str],
    progress: Callable[[str], None] = lambda _: None,
) -> Iterator[str | None]:
    """Yield a file with the previous code's next requests, or None if no check is needed."""
    before, count = stored_definitions(place), 0
    if is_needed := place.manifest() is not None and not is_unchanged(before, definitions):
        with closing(place.read_log_of_any_release()) as log:
            count = len(unfinished_in(log))
    if not is_needed or not (count or list(open_steps(place))):
        yield None
        return
    progress(f"checking the code against open transactions ({count:,})")
    with (
        directory_errors(place.path),
        tempfile.NamedTemporaryFile(prefix=".requests-", dir=place.path) as requests,
    ):
        old = fetch_code(place, before.code) if before and before.code != digest else None
        if before and old:
            task = _Task(str(place.path), requests.name, before.app, None)
            try:
                _run(task, entries, entries_of(place.path, old), lambda _: None)
            except DefiniteError as error:
                progress(
                    f"requests that have not been sent yet cannot be compared: {error.message}"
                )
        yield requests.name


def _read_requests(file: IO[bytes]) -> Iterator[NextRequests]:
    decode = msgspec.json.Decoder(NextRequests).decode
    return (decode(line) for line in file if line.endswith(b"\n"))


class _Task(msgspec.Struct):
    """The work of a child process.

    If `code` is None, the child runs the previous code and writes one `NextRequests` per line to
    the file `requests`. Otherwise the child checks the new code against that file. `after` is the
    id of the last transaction that was skipped, and the child resumes after that transaction.

    If `requests` is "", the child tries the state migrations instead.
    """

    data: str
    requests: str
    app: str
    code: str | None
    after: str = ""


def _run(
    task: _Task, entries: Sequence[str], deployed: Sequence[str], progress: Callable[[str], None]
) -> None:
    for _ in range(SKIPPED_MAX):
        task.after = _run_once(task, entries, deployed)
        if not task.after:
            return
        progress(f"transaction {task.after} is not checked: the app's code hangs or crashes on it")
    progress(f"transactions after {task.after} are not checked either, apart from their steps")


def _run_once(task: _Task, entries: Sequence[str], deployed: Sequence[str]) -> str:
    """Run a task in one child process.

    Returns the id of the transaction on which the process hung or crashed, or "" if the process
    finished.
    """
    started = [""]
    if not (status := _run_child(task, entries, deployed, started.append)):
        return ""
    if not started[-1]:
        raise config_error(
            "app: the process that checks the app against open transactions exited with code "
            f"{status}: see above"
        )
    return started[-1]


def _run_child(
    task: _Task, entries: Sequence[str], deployed: Sequence[str], progress: Callable[[str], None]
) -> str:
    """Return "" if the child finished its task, and otherwise the child's exit code."""
    arguments = [msgspec.json.encode(task).decode()]
    process, pipe = start_importer(__spec__.name, arguments, entries, deployed)
    with process, pipe:
        try:
            if read_result(pipe, progress) is not None:
                return ""
        except BaseException:
            process.kill()
            raise
    return str(process.returncode)


def _main(task: _Task, pipe: int) -> None:
    os.set_inheritable(pipe, False)
    reporter = Reporter(pipe)
    try:
        if task.requests:
            _work(task, partial(_starting, reporter))
        else:
            check_migrations(place_at(task.data), load_app(task.app), reporter.progress)
        reporter.result()
    except RaytxError as error:
        reporter.error(error)
    # Threads that the app has started must not keep the process alive.
    os._exit(0)


def _work(task: _Task, starting: Callable[[str], None]) -> None:
    app, place = load_app(task.app), place_at(task.data)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    with Path(task.requests).open("ab" if task.code is None else "rb") as file:
        if task.code is None:
            for requests in next_requests(place, app, task.after, starting):
                file.write(msgspec.json.encode(requests) + b"\n")
                # Flush now, because the next transaction may crash this process.
                file.flush()
        else:
            definitions, previous = definitions_of(app, task.app, task.code), _read_requests(file)
            check_app(place, app, definitions, previous, after=task.after, starting=starting)


def _starting(reporter: Reporter, transaction: str) -> None:
    reporter.progress(transaction)
    # Rely on the default action of SIGALRM, which kills the process even while the app's code holds
    # the GIL in a loop.
    signal.setitimer(signal.ITIMER_REAL, TRANSACTION_S_MAX if transaction else 0)


if __name__ == "__main__":
    _main(msgspec.json.decode(sys.argv[1], type=_Task), int(sys.argv[2]))
