"""Finds and kills the processes that a killed deployment left on this machine."""

import contextlib
import os
import shutil
import stat
from pathlib import Path

import psutil

from raytx.deploy.processes.ray_logs import keep_logs
from raytx.deploy.processes.ray_worker import HEAD_PREFIX
from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.place import DeploymentRecord, Place, stopped
from raytx.storage.processes import ProcessId, end_all, identify, is_local, this_process
from raytx.values.shell_words import shell_word

# The prefix of a driver's log file. A driver is connected to the head, but the head did not start
# the driver.
_DRIVER_LOG = "python-core-driver-"


def clean_up(directory: Place) -> DeploymentRecord | None:
    """Kill the processes that a killed deployment left, because they keep the databases open.

    The caller must hold the directory's lock. Returns the killed deployment's record, or None if
    the last deployment was stopped cleanly. Raises E_DATA_DIR_IN_USE if a process survives.
    """
    record = directory.record()
    if record is None or record.state == "stopped":
        return None
    left = []
    # If this process owns the record, kill nothing, because the Ray head may be serving another
    # deployment of this process.
    if record.owner != this_process():
        left = end_all(record.processes)
        if record.temp_dir and record.own_head:
            keep_logs(Path(record.temp_dir), directory.path)
            left += remove_head(Path(record.temp_dir))
    if left:
        pids = ", ".join(str(process.pid) for process in left)
        raise DefiniteError(
            ErrorCode.DATA_DIR_IN_USE,
            f"processes from an earlier run could not be killed: {pids}; stop them, then try again",
        )
    # A deployment that is restarting by itself is not marked as stopped, because clients are
    # waiting for it.
    is_guarded = record.guardian is not None and record.guardian == identify(os.getppid())
    if record.owner != this_process() and not is_guarded:
        # On a full disk the record stays, so the next command repeats this clean-up.
        with contextlib.suppress(DefiniteError):
            directory.write_record(stopped(record))
    return record


def may_have_left_actors(record: DeploymentRecord) -> bool:
    """Whether a deployment that no longer runs was killed on a cluster, which keeps its actors."""
    return record.state != "stopped" and bool(record.address) and not record.own_head


def may_be_of_original(place: Place, record: DeploymentRecord) -> bool:
    """Whether the data may be a copy from another machine, and the record's actors not its own."""
    return not (is_local(record.owner) or place.has_open_log())


def may_still_be_connected(place: Place, killed: DeploymentRecord | None) -> bool:
    """Whether services of a run that `clean_up` has found on this very data may have survived it.

    They may be on a cluster, or on a machine that is cut off from the database server.
    """
    if killed is None:
        return False
    is_on_cluster = may_have_left_actors(killed) and not may_be_of_original(place, killed)
    return place.is_shared or is_on_cluster


def refuse_surviving_actors(place: Place) -> None:
    """Refuse data whose actors Ray may restart, since an actor kills the owner of its store."""
    last = place.record()
    if last is not None and may_have_left_actors(last):
        raise DefiniteError(
            ErrorCode.DATA_DIR_IN_USE,
            f"actors of the last deployment on {place.data} may still run on the Ray cluster "
            f"{last.address}: remove them with `raytx down --data {shell_word(place.data)}`",
        )


def processes_of_head(temp_dir: Path) -> list[ProcessId]:
    """Return the processes of the Ray head with this private directory.

    Each of these processes writes to a file in the directory. The open file is the only reliable
    sign, because workers overwrite their command line and environment. Drivers that are merely
    connected to the head are left out, and so are programs that read its logs.
    """
    found = []
    prefix = f"{temp_dir.resolve()}/"
    for process in psutil.process_iter():
        mine = _written_files(process.pid, prefix)
        if mine and not any(_DRIVER_LOG in name for name in mine) and process.pid != os.getpid():
            found.append(process.pid)
    return [process_id for pid in found if (process_id := identify(pid)) is not None]


def remove_head(temp_dir: Path) -> list[ProcessId]:
    """Kill a head's processes and remove its directory; return the processes that survive."""
    left: list[ProcessId] = []
    # The processes may outlive the directory, if the temporary files have been cleaned up.
    if temp_dir.name.startswith(HEAD_PREFIX) and not temp_dir.is_symlink():
        # Repeat, because a raylet may start one more worker while the raylet is being killed.
        for _ in range(3):
            found = processes_of_head(temp_dir)
            if not found:
                break
            left = end_all(found)
        shutil.rmtree(temp_dir, ignore_errors=True)
    return left


def _written_files(pid: int, prefix: str) -> list[str]:
    names: list[str] = []
    directory = f"/proc/{pid}/fd"
    # The process may have exited, or may belong to another user.
    with contextlib.suppress(OSError):
        for number in os.listdir(directory):  # noqa: PTH208 - names are all that is asked for, thousands of them
            # The file may have been closed in the meantime.
            with contextlib.suppress(FileNotFoundError):
                link = f"{directory}/{number}"
                name = os.readlink(link)  # noqa: PTH115 - as above
                # The link's permissions are the mode in which the file was opened.
                if name.startswith(prefix) and os.lstat(link).st_mode & stat.S_IWUSR:
                    names.append(name)
    return names
