"""Implements `raytx down` and `raytx reload` through the database, to reach any machine."""

from collections.abc import Callable

import psutil

from raytx.deploy.code_copy import DeployedCode, pack_code
from raytx.deploy.record import KILL_S_MAX, RELOAD_S_MAX, STOP_S_MAX, poll, still_reloading
from raytx.errors import RaytxError, unreachable_error
from raytx.storage.place import DeploymentRecord, Place, stopped
from raytx.storage.postgres.lease import LEASE_S, POLL_S, STOP, LeaseState, read_lease, send_request
from raytx.storage.postgres.place import PostgresPlace


def stop_remotely(place: Place, progress: Callable[[str], None]) -> None:
    """Ask the supervisor to stop the deployment. If no supervisor answers, fence the actors."""
    assert isinstance(place, PostgresPlace)
    progress("asking the supervisor to stop the deployment")
    send_request(place.url, STOP)
    state = _wait(place, lambda now: now.request != STOP or not now.is_taken(LEASE_S), STOP_S_MAX)
    if state.request == STOP and state.record is not None and state.record.state != "stopped":
        progress("no supervisor answers: revoking the actors' access to the stores")
        _fence(place, state.record)
        is_private = state.record.own_head or state.record.is_without_ray
        if not (is_private or _remove_actors(state.record)):
            progress("remaining actors cannot write; the next start removes them")
    # A supervisor on this machine exits the next time it reads the record.
    _wait(place, lambda _: not place.is_taken(), KILL_S_MAX)


def requested_code(place: Place) -> str:
    """Return the digest of the code that a reload has requested, or ""."""
    assert isinstance(place, PostgresPlace)
    request = read_lease(place.url).request
    return "" if request == STOP else request


def request_on_cluster(place: Place, code: DeployedCode) -> bool:
    """Ask a cluster's supervisor to deploy a copy; return False if it has another request."""
    assert isinstance(place, PostgresPlace)
    state = read_lease(place.url)
    if not state.is_taken(LEASE_S):
        raise unreachable_error(
            f"the deployment on {place.data} has no supervisor: start one (`raytx up --address`)"
        )
    if state.request == STOP:
        raise _stopped(place)
    place.store_code(code.digest, pack_code(place.path, code))
    return send_request(place.url, code.digest)


def await_cluster(place: Place, digest: str) -> DeploymentRecord:
    """Wait until the request for a copy has been answered, and return the record of that moment."""
    assert isinstance(place, PostgresPlace)
    state = _wait(place, lambda now: _is_settled(now, digest), RELOAD_S_MAX)
    if not _is_settled(state, digest):
        raise still_reloading(place)
    if state.request == STOP or state.record is None or state.record.state != "serving":
        raise _stopped(place)
    return state.record


def _stopped(place: Place) -> RaytxError:
    return unreachable_error(f"the deployment on {place.data} was stopped during the reload")


def _is_settled(state: LeaseState, digest: str) -> bool:
    if state.record is not None and state.record.state == "stopped":
        return True
    has_started = state.record is not None and state.record.state != "starting"
    return has_started and state.request != digest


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
    if not record.address or "raylet" not in names:
        return False
    from raytx.deploy.processes.ray_head import remove_actors  # noqa: PLC0415 - Ray takes a second to import

    try:
        remove_actors(record)
    except RaytxError:
        return False
    return True
