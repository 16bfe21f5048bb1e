"""Lets a command that keeps running follow a deploy, by executing itself again.

Python cannot reliably import another release of an app into the same process.
"""

import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NoReturn, TypeVar

import msgspec
import typer

from raytx.orchestrator.app_code.import_path import leave_deleted_folder
from raytx.orchestrator.errors import RaytxError
from raytx.orchestrator.storage.place import Place

T = TypeVar("T")

LOOK_S = 0.5
TRIAL_S_MAX = 120
# The environment variable with the descriptor of the file that contains the inherited state.
_INHERITANCE = "RAYTX_INHERITANCE_FD"
_TRIAL = "RAYTX_TRIAL_START"


class ModelWatch:
    """Notices a deploy that changes the fields or the JSON of inputs, results or return values.

    Programs depend on the command, so it is replaced only after a trial start has succeeded. The
    new app may need a variable that this process lacks, or a token's file may be gone.
    """

    def __init__(self, place: Place, *, is_client: bool = False) -> None:
        self._place, self._is_client = place, is_client
        record = place.record()
        self._styles = record.json_styles.current if record else {}
        self._tried: object = None

    def should_restart(self) -> bool:
        """Whether the models are outdated and a successor can start. Warns if it cannot."""
        record = None
        with suppress(RaytxError):
            record = self._place.running() if self._is_client else self._place.record()
        if record is None or record.json_styles.current == self._styles:
            return False
        if (attempt := (record.run, record.definitions)) == self._tried:
            return False
        self._tried = attempt
        is_needed = self._is_client and not record.keeper
        obstacle = "an embedded deployment may stop with it" if is_needed else _trial_failure()
        if obstacle:
            typer.echo(
                "raytx: warning: a deploy has changed the app's models, but this command keeps the "
                f"old ones until you restart it. It cannot restart itself: {obstacle}",
                err=True,
            )
        return not obstacle

    @contextmanager
    def in_background(self) -> Iterator[threading.Event]:
        """Yield an event that is set once the command should restart."""
        restart, closing = threading.Event(), threading.Event()

        def watch() -> None:
            while not restart.is_set() and not closing.wait(LOOK_S):
                if self.should_restart():
                    restart.set()

        threading.Thread(target=watch, name="raytx-models", daemon=True).start()
        try:
            yield restart
        finally:
            closing.set()


def is_trial() -> bool:
    """Whether this process must exit as soon as it has shown that the command can start."""
    return _TRIAL in os.environ


def inherited(kind: type[T]) -> T | None:
    """Return the state that this command's predecessor has passed on, if there was one."""
    if not (descriptor := os.environ.pop(_INHERITANCE, "")):
        return None
    with os.fdopen(int(descriptor), "rb") as file:
        return msgspec.msgpack.decode(file.read(), type=kind)


def pass_on(state: object, *descriptors: int) -> NoReturn:
    with tempfile.TemporaryFile() as file:
        file.write(msgspec.msgpack.encode(state))
        file.seek(0)
        for descriptor in (file.fileno(), *descriptors):
            os.set_inheritable(descriptor, True)
        leave_deleted_folder()
        environment = os.environ | {_INHERITANCE: str(file.fileno())}
        os.execve(sys.executable, _own_command(), environment)  # noqa: S606 - itself


def _trial_failure() -> str:
    leave_deleted_folder()
    try:
        trial = subprocess.run(  # noqa: S603 - itself
            _own_command(),
            env=os.environ | {_TRIAL: "1"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=TRIAL_S_MAX,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"a trial start took over {TRIAL_S_MAX} s"
    except OSError as error:
        return str(error)
    if trial.returncode == 0:
        return ""
    return " ".join(trial.stderr.split()) or f"a trial start exited with {trial.returncode}"


def _own_command() -> list[str]:
    return [sys.executable, *sys.orig_argv[1:]]
