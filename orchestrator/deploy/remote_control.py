"""Implements `raytx down` and `raytx reload` through the database, to reach any machine."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import psutil

from raytx.orchestrator.deploy.check_process import check_deploy
from raytx.orchestrator.deploy.code_copy import CodeCopier, fetch_code, pack_code
from raytx.orchestrator.deploy.record import (
    KILL_S_MAX,
    RELOAD_S_MAX,
    STOP_S_MAX,
    poll,
    still_starting,
)
from raytx.orchestrator.errors import RaytxError, config_error, unreachable_error
from raytx.orchestrator.import_path import import_path
from raytx.orchestrator.storage.place import DeploymentRecord, Place, stopped
from raytx.orchestrator.storage.postgres.lease import (
    LEASE_S,
    POLL_S,
    STOP,
    LeaseState,
    read_lease,
    send_request,
)
from raytx.orchestrator.storage.postgres.place import PostgresPlace


def stop_remotely(place: Place, progress: Callable[[str], None]) -> None:
    """Ask the supervisor to stop the deployment. If no supervisor answers, fence the actors."""
    assert isinstance(place, PostgresPlace)
    progress("asking the supervisor to stop the deployment")
    send_request(place.url, STOP)
    state = _wait(place, lambda now: now.request != STOP or not now.is_held(LEASE_S), STOP_S_MAX)
    if state.request == STOP and state.record is not None and state.record.state != "stopped":
        progress("no supervisor answers: revoking the actors' access to the stores")
        _fence(place, state.record)
        if not _remove_actors(state.record):
            progress("remaining actors cannot write; the next `raytx up` removes them")
    # A supervisor on this machine exits the next time it reads the record.
    _wait(place, lambda _: not place.is_taken(), KILL_S_MAX)


def reload_cluster(
    place: Place, record: DeploymentRecord, working_dir: str, progress: Callable[[str], None]
) -> DeploymentRecord | None:
    """Reload a deployment on a cluster; see `reload_code`.

    The deployment always restarts, because code installed on the nodes cannot be compared from
    here.
    """
    assert isinstance(place, PostgresPlace)
    before = fetch_code(place, record.code)
    assert before is not None
    working_dir = working_dir or before.working_dir
    if working_dir and not Path(working_dir).is_dir():
        raise config_error(
            f"--working-dir: the code came from {working_dir}, which does not exist on this "
            "machine: name the folder with the new code"
        )
    progress("checking the app's code")
    with closing(CodeCopier(place.path, record.app, import_path(), working_dir)) as copying:
        wanted = copying.wait()
    if working_dir and wanted.digest == record.code:
        return None
    check_deploy(place, record.app, wanted, import_path(), progress)
    if not read_lease(place.url).is_held(LEASE_S):
        raise unreachable_error(
            f"the deployment on {place.data} has no supervisor: start one (`raytx up --address`)"
        )
    progress("restarting with the new code")
    place.store_code(wanted.digest, pack_code(place.path, wanted))
    send_request(place.url, wanted.digest)
    state = _wait(place, _is_settled, RELOAD_S_MAX)
    if state.record is not None and state.record.state == "starting":
        raise still_starting(place)
    if state.request or state.record is None or state.record.state != "serving":
        raise unreachable_error(
            f"the deployment on {place.data} did not start again: see its supervisor's log"
        )
    return state.record


def _is_settled(state: LeaseState) -> bool:
    has_started = state.record is not None and state.record.state != "starting"
    return has_started and state.request in ("", STOP)


def _wait(place: PostgresPlace, is_done: Callable[[LeaseState], bool], wait_s: float) -> LeaseState:
    return poll(lambda: read_lease(place.url), is_done, wait_s, POLL_S)


def _fence(place: PostgresPlace, record: DeploymentRecord) -> None:
    """Revoke the supervisor's lease and the actors' access to the stores."""
    # The record says "running" until fencing is complete, so that a failed command can be retried.
    place.write_record(record)
    place.end_run(record.services)
    place.write_record(stopped(record))


def _remove_actors(record: DeploymentRecord) -> bool:
    """Remove the actors, if this machine is a node of the cluster.

    Other machines cannot connect to the cluster. Returns whether the actors were removed.
    """
    names = (process.info["name"] for process in psutil.process_iter(["name"]))
    if record.own_head or not record.address or "raylet" not in names:
        return False
    from raytx.orchestrator.deploy.supervisor.ray_head import remove_actors  # noqa: PLC0415 - Ray takes a second to import

    try:
        remove_actors(record)
    except RaytxError:
        return False
    return True
