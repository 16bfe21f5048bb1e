"""How `raytx reload` commands exclude each other, and leave their requests for the supervisor.

The commands of one machine run one at a time, under a lock. A request outlives a command that is
interrupted, and may come from another machine, so a command also waits until none is left.
"""

import fcntl
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raytx.app_code.import_path import CODE_FOLDER
from raytx.deploy.record import POLL_S, RELOAD_S_MAX, poll
from raytx.errors import config_error
from raytx.storage.owner_lock import try_lock
from raytx.storage.place import LOOK_S_MAX, DeploymentRecord, Place, directory_errors
from raytx.storage.processes import is_alive

RELOAD_SIGNAL = signal.SIGUSR1
# This file is stored next to the copies of the code. It names the copy that a reload has requested,
# until the supervisor has answered the request.
_WANTED = "wanted"
# What `reload_in_progress` returns in place of a digest while the code is being checked.
_CHECKING = ""


@contextmanager
def reload_lock(place: Place, progress: Callable[[str], None]) -> Iterator[None]:
    """Wait until no reload is in progress, and make later ones wait; or raise E_CONFIG."""
    with directory_errors(place.path):
        folder = os.open(place.path / CODE_FOLDER, os.O_RDONLY)

    def try_begin() -> bool:
        if not try_lock(folder):
            return False
        record = place.running()
        return not (record and _requested(place, record))

    try:
        if not poll(try_begin, is_done=bool, wait_s=LOOK_S_MAX):
            progress("waiting for the reload that is in progress")
            if not poll(try_begin, is_done=bool, wait_s=RELOAD_S_MAX, every_s=5 * POLL_S):
                raise config_error(
                    f"another reload is still in progress after {RELOAD_S_MAX:.0f} s, so this one "
                    "has deployed nothing: see `raytx status`, and try again"
                )
        yield
    finally:
        os.close(folder)


def reload_in_progress(place: Place, record: DeploymentRecord) -> str | None:
    """Return the digest that is being deployed, "" while code is being checked, or else None."""
    if record.is_without_ray or record.state != "serving":
        return None
    if digest := _requested(place, record):
        return digest
    try:
        folder = os.open(place.path / CODE_FOLDER, os.O_RDONLY)
    except OSError:
        return None
    try:
        return None if try_lock(folder, fcntl.LOCK_SH) else _CHECKING
    finally:
        os.close(folder)


def request_here(data_dir: Path, record: DeploymentRecord, digest: str) -> None:
    """Ask the supervisor on this machine to deploy a copy. The caller holds the lock."""
    draft = data_dir / CODE_FOLDER / f".{_WANTED}"
    try:
        with directory_errors(data_dir):
            draft.write_text(digest, encoding="utf-8")
            draft.replace(draft.with_name(_WANTED))
    finally:
        if is_alive(record.owner):
            os.kill(record.owner.pid, RELOAD_SIGNAL)


def wanted_code(data_dir: Path) -> str:
    """Return the digest of the code that `raytx reload` has requested, or ""."""
    try:
        return (data_dir / CODE_FOLDER / _WANTED).read_text(encoding="utf-8")
    except FileNotFoundError:
        return ""


def note_answered(data_dir: Path) -> None:
    """Tell `raytx reload` that the record has its outcome."""
    with suppress(OSError):
        (data_dir / CODE_FOLDER / _WANTED).unlink()


def _requested(place: Place, record: DeploymentRecord) -> str:
    if not record.on_cluster:
        return wanted_code(place.path)
    from raytx.deploy.remote_control import requested_code  # noqa: PLC0415 - psycopg is an extra

    return requested_code(place)
