"""Deploy new code to a running deployment, as `raytx reload` does.

This process checks and copies the code, and then the supervisor restarts everything with the copy.
The supervisor keeps its process and its lock on the data directory, and clients reconnect by
themselves. Transactions may begin after this process has checked the code, so the supervisor checks
the code again when it restarts. If the new code is refused then, or does not start, the old code
runs again.
"""

import os
import signal
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from raytx.orchestrator.deploy.check_process import check_deploy
from raytx.orchestrator.deploy.code_copy import FOLDER, CodeCopier, DeployedCode, read_code
from raytx.orchestrator.deploy.migration_check import applied_migrations, explain_failed_reload
from raytx.orchestrator.deploy.record import (
    POLL_S,
    RELOAD_S_MAX,
    still_starting,
    wait_for_deployment,
)
from raytx.orchestrator.errors import IndefiniteError, config_error, unreachable_error
from raytx.orchestrator.storage.place import DeploymentRecord, Place
from raytx.orchestrator.storage.processes import is_alive, is_local

RELOAD_SIGNAL = signal.SIGUSR1
# This file is stored next to the copies of the code, and names the copy that a reload has
# requested.
_WANTED = "wanted"


def reload_code(
    place: Place, progress: Callable[[str], None] = lambda _: None, working_dir: str = ""
) -> DeploymentRecord | None:
    """Restart a deployment with the app's current code, or return None if the code is unchanged.

    On a cluster, `working_dir` is the folder with the code. By default, the previous folder is
    used.

    Raises:
        DefiniteError: either the new code was refused and the deployment is unchanged, or the new
            code failed to start and the old code is running again. If state was migrated before
            the failure, the old code cannot run, and the message says so.
        IndefiniteError: E_UNREACHABLE if no deployment runs at the data location, or the deployment
            did not restart.
    """
    record = wait_for_deployment(place)
    if record.in_process:
        raise config_error(
            f"the deployment on {place.data} runs inside process {record.owner.pid}: restart that "
            "program to run new code"
        )
    migrations = applied_migrations(place)
    try:
        if record.on_cluster:
            from raytx.orchestrator.deploy.remote_control import reload_cluster  # noqa: PLC0415 - psycopg is an extra

            found = reload_cluster(place, record, working_dir, progress)
        else:
            found = _reload_here(place, record, progress)
    except IndefiniteError:
        if place.running() is None:
            last = place.record()
            why = (last and last.reload_error) or f"see {place.path}/logs"
            explain_failed_reload(place, migrations, why)
        raise
    if found is not None and found.reload_error:
        explain_failed_reload(place, migrations, found.reload_error)
        raise config_error(
            f"the new code failed to start, so the old code is running again: {found.reload_error}"
        )
    return found


def _reload_here(
    place: Place, record: DeploymentRecord, progress: Callable[[str], None]
) -> DeploymentRecord | None:
    if not is_local(record.owner):
        raise config_error(
            f"the deployment on {place.data} runs on {record.host}: run the reload on that host"
        )
    if read_code(place.path, record.code) is None:
        raise config_error(
            f"the deployment on {place.data} has no copy of its code: use `raytx down` and "
            "`raytx up` instead"
        )
    progress("copying the app's code")
    with closing(CodeCopier(place.path, record.app, record.app_path)) as copying:
        wanted = copying.wait()
    if wanted.digest == record.code:
        return None
    check_deploy(place, record.app, wanted, record.app_path, progress)
    progress("restarting with the new code")
    draft = place.path / FOLDER / f".{_WANTED}-{os.getpid()}"
    draft.write_text(wanted.digest, encoding="utf-8")
    draft.replace(draft.with_name(_WANTED))
    os.kill(record.owner.pid, RELOAD_SIGNAL)
    return _wait(place, record)


def wanted_code(data_dir: Path) -> DeployedCode:
    """Return the code that the last `raytx reload` requested.

    Raises E_CONFIG if that copy of the code no longer exists.
    """
    path = data_dir / FOLDER / _WANTED
    digest = path.read_text(encoding="utf-8") if path.is_file() else ""
    code = read_code(data_dir, digest) if digest else None
    if code is None:
        raise config_error("the copy of the new code is missing: run `raytx reload` again")
    return code


def _wait(place: Place, before: DeploymentRecord) -> DeploymentRecord:
    until_s = time.monotonic() + RELOAD_S_MAX
    while time.monotonic() < until_s and is_alive(before.owner):
        record = place.running()
        if record is not None and record.state == "serving" and record.run != before.run:
            return record
        time.sleep(POLL_S)
    if is_alive(before.owner):
        raise still_starting(place)
    raise unreachable_error(
        f"the deployment on {place.data} did not start again: see {place.path}/logs, then "
        "`raytx down` and `raytx up`"
    )
