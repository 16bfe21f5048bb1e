"""Reads a deployment's record, which tells other processes the deployment's state and actors.

The record also names the recent releases, and shows which commands a remedy should advise.
"""

import threading
import time
from collections.abc import Callable, Sequence
from enum import Enum, auto
from importlib.util import find_spec
from typing import Final

from msgspec.structs import replace

from raytx.errors import IndefiniteError, RaytxError, config_error, invalid_input, unreachable_error
from raytx.patience import Patience
from raytx.rpc.transport import LOG_ACTOR, service_actor, shard_actor, worker_actors
from raytx.storage.owner_lock import DEV_LOCK, is_in_development
from raytx.storage.place import UNCONFIRMED, Definitions, DeployedRelease, DeploymentRecord, Place
from raytx.storage.processes import is_local
from raytx.telemetry.event_log import log_event
from raytx.wire.statuses import SentStatus, status_fields

START_S_MAX = 120.0
_DEV_RESTART_S_MAX = 3.0
RELOAD_S_MAX = 180.0
STOP_S_MAX = 30.0
KILL_S_MAX = 5.0
STATUS_S = 5.0
# A deployment confirms its record a second after a failover, or a standby takes over after 5 s.
UNCONFIRMED_S_MAX = 10.0
# The interval between reads of `deployment.json`. The file must be polled, because nothing signals
# when another process changes it.
POLL_S = 0.05


RELEASES_MAX: Final = 20


class RecordWatch:
    """Reads `Place.running` without blocking on an unavailable database.

    A read waits at most `wait_s` for the server. An answer that arrives later is used by the next
    read.

    Attributes:
        problem: why the latest read has failed, such as a refused login, or "".
    """

    def __init__(self, place: Place, record: DeploymentRecord, wait_s: float) -> None:
        self._place = place
        self._wait_s = wait_s
        self._known: DeploymentRecord | None = record
        self._reader: threading.Thread | None = None
        self.problem = ""

    def running(self, wait_s: float | None = None) -> DeploymentRecord | None:
        """Return the latest known record; raises E_DATA_DIR if a directory is unreadable."""
        if not self._place.is_shared:
            return self._place.running()
        if self._reader is None or not self._reader.is_alive():
            self._reader = reader = threading.Thread(
                target=self._read, name="raytx-record", daemon=True
            )
            reader.start()
            reader.join(self._wait_s if wait_s is None else wait_s)
        return self._known

    def _read(self) -> None:
        try:
            self._known = self._place.running()
            self.problem = ""
        except RaytxError as error:
            self.problem = error.message


def poll[T](
    read: Callable[[], T], is_done: Callable[[T], bool], wait_s: float, every_s: float = POLL_S
) -> T:
    """Poll until the expected value appears or `Patience` runs out; return the last value."""
    patience = Patience(wait_s)
    while not is_done(value := read()) and not patience.is_over():
        time.sleep(every_s)
    return value


def wait_for_deployment(place: Place) -> DeploymentRecord:
    """Wait until the deployment is serving and return its record.

    Raises E_UNREACHABLE, or E_CONFIG if the deployment runs in another container.
    """
    refuse_other_container(place, place.running())
    if (record := await_confirmation(place)) is not None and record.state == UNCONFIRMED:
        raise unreachable_error(describe_unconfirmed(place, record))
    _wait_for_restart(place)
    record = poll(place.running, lambda now: now is None or now.state == "serving", START_S_MAX)
    if record is None:
        last = place.record()
        up = RunMode.of(last).up
        command = "raytx dev" if (place.path / DEV_LOCK).exists() else up
        advice = (
            f": start one (`{command}`), or run your program"
            if place.exists()
            else f", and none has ever run there: check the location (--data), or start one "
            f"(`{up}`)"
        )
        if last and last.keeper and last.state == "serving":
            advice = f", because it crashed or its machine restarted{advice}"
        raise unreachable_error(f"no deployment runs on {place.data}{advice}")
    if record.crash and record.state != "serving":
        raise unreachable_error(describe_restart(place, record))
    if record.state != "serving":
        raise still_starting(place)
    return record


def await_confirmation(place: Place) -> DeploymentRecord | None:
    """Like `Place.running`, but give a deployment time to confirm its record after a failover."""
    return poll(place.running, lambda now: not now or now.state != UNCONFIRMED, UNCONFIRMED_S_MAX)


def refuse_other_container(place: Place, record: DeploymentRecord | None) -> None:
    """Raise E_CONFIG for a data directory whose deployment has processes and sockets elsewhere."""
    if record is not None and not place.is_shared and not is_local(record.owner):
        raise config_error(describe_other_container(place, record))


def describe_other_container(place: Place, record: DeploymentRecord) -> str:
    return (
        f"the deployment on {place.data} is running in another container (host name "
        f"{record.host}). To reach it, run this program in that container, or in one that "
        "shares its process and network namespaces. Other programs can use the HTTP API, if "
        "that container runs `raytx serve`"
    )


def describe_unconfirmed(place: Place, record: DeploymentRecord) -> str:
    starter = "instance" if record.has_replicas else "supervisor"
    return (
        f"no deployment runs on {place.data}: the one on {record.host} has not written to this "
        "server since the server started. Either it is down, or this database is a copy: start a "
        f"{starter}, or run `raytx down`"
    )


def describe_restart(place: Place, record: DeploymentRecord) -> str:
    return (
        f"the deployment on {place.data} crashed ({record.crash}), and is starting again: if it "
        f"does not come back, see {place.path}/logs/keeper.log"
    )


def still_starting(place: Place) -> IndefiniteError:
    return unreachable_error(
        f"the deployment on {place.data} is still starting, and will keep trying: the event logs "
        f"in {place.path}/logs show what it waits for, such as a long state migration"
    )


def still_reloading(place: Place) -> IndefiniteError:
    return unreachable_error(
        f"the deployment on {place.data} is still reloading, and the deploy goes on: "
        "`raytx status` shows what it waits for, such as a long state migration"
    )


def actor_names(record: DeploymentRecord) -> list[str]:
    services = [
        actor
        for name in record.services
        for actor in (service_actor(name), *worker_actors(name, record.workers.get(name, 1)))
    ]
    return [LOG_ACTOR, *services, *(shard_actor(index) for index in range(record.shards))]


def has_same_actors(running: DeploymentRecord, planned: DeploymentRecord) -> bool:
    """Whether a supervisor may adopt a run. The actors of two releases cannot work together."""
    return running.release == planned.release and actor_names(running) == actor_names(planned)


def actor_named(record: DeploymentRecord, name: str) -> str:
    """Complete an actor's name, which may lack `service-`, or raise E_INVALID_INPUT."""
    names = actor_names(record)
    for meant in (name, service_actor(name)):
        if meant in names:
            return meant
    # A service may be called "log", and then needs its prefix.
    short = (
        full if full == service_actor(LOG_ACTOR) else full.removeprefix("service-")
        for full in names
    )
    raise invalid_input(f"name: there is no actor {name!r}; there are {', '.join(short)}", "name")


def marked(record: DeploymentRecord, mark: Callable[[str], str]) -> DeploymentRecord:
    """Mark a new run and its namespace with a function of `wire.runs`."""
    return replace(record, run=mark(record.run), namespace=mark(record.namespace))


def with_definitions(record: DeploymentRecord, new: Definitions) -> DeploymentRecord:
    """Return the record of a run that begins to serve, remembering the code that it replaces."""
    before = record.definitions
    previous = record.previous_code
    if before is not None and (before.app, before.code) != (new.app, new.code):
        previous = before.code if before.app == new.app else ""
    now_ms = time.time_ns() // 1_000_000
    styles = new.json_styles.following(record.json_styles, now_ms)
    releases = following(before, record.previous_code, new, now_ms)
    new = replace(new, json_styles=styles, releases=releases)
    return replace(record, definitions=new, previous_code=previous)


def unreachable(name: str, why: str) -> SentStatus:
    role = "orchestrator" if name.startswith("shard-") else name.removeprefix("service-")
    return status_fields(
        role=role,
        name=name,
        pid=None,
        node=None,
        epoch=None,
        state="unreachable",
        restarts=None,
        detail=why,
    )


def log_serving(record: DeploymentRecord) -> None:
    log_event("serving", status="serving", address=record.address, run=record.run)
    for text in record.warnings:
        log_event("exposed", level="WARNING", message=text)


def _wait_for_restart(place: Place) -> None:
    """After a save, `raytx dev` has no deployment until it has imported the app."""
    if is_in_development(place.path) and not poll(place.running, bool, _DEV_RESTART_S_MAX):
        raise unreachable_error(
            f"the app on {place.data} is not running: the terminal of `raytx dev` says why"
        )


class RunMode(Enum):
    """How a deployment runs, and the parts of remedies that depend on it."""

    ON_RAY = auto()
    # `raytx up --in-process`
    ONE_PROCESS = auto()
    # `connect(..., in_process=True)`, or `raytx dev`
    IN_PROGRAM = auto()

    @classmethod
    def of(cls, record: DeploymentRecord | None) -> RunMode:
        """Return the mode of the latest run or, before the first, the default."""
        if record is None:
            return cls.ON_RAY
        if record.in_process:
            return cls.IN_PROGRAM
        return cls.ONE_PROCESS if record.in_one_process else cls.ON_RAY

    @property
    def up(self) -> str:
        """The command that starts such a deployment, and that can work on this machine."""
        is_plain = self is not RunMode.ONE_PROCESS and find_spec("ray") is not None
        return "raytx up" if is_plain else "raytx up --in-process"

    @property
    def restart(self) -> str:
        if self is RunMode.ON_RAY:
            return "run `raytx down` and then `raytx up`"
        return "restart the program" if self is RunMode.IN_PROGRAM else f"restart `{self.up}`"

    @property
    def deploy(self) -> str:
        """How to run changed code, for a deployment without replicas."""
        return "run `raytx reload`" if self is RunMode.ON_RAY else self.restart

    def log_of(self, *roles: str) -> str:
        """Say where the events of these actors are."""
        if self is RunMode.ON_RAY:
            return " and ".join(f"logs/{role}-*.jsonl" for role in roles)
        if self is RunMode.IN_PROGRAM:
            return "logs/in-process-*.jsonl"
        return f"the standard error of `{self.up}`"


def following(
    before: Definitions | None, previous_code: str, new: Definitions, now_ms: int
) -> list[DeployedRelease]:
    """Return the history once `new` serves. A restart of the same code is no deploy."""
    latest = DeployedRelease(new.code, new.source, now_ms)
    if before is None or before.app != new.app:
        return [latest]
    history = before.releases
    if not history:
        # A record that a release up to 0.6.0 stored has no history.
        is_return = bool(previous_code) and new.code == previous_code and new.code != before.code
        source = new.source if before.source is None else before.source
        history = [DeployedRelease(new.code, new.source, deployed_ms=0)] if is_return else []
        history.append(DeployedRelease(before.code, source, deployed_ms=0))
    return (
        history if history[-1].identity == latest.identity else [*history, latest][-RELEASES_MAX:]
    )


def may_return_to(history: Sequence[DeployedRelease], release: DeployedRelease) -> bool:
    """Whether a release is neither running, nor was ever replaced by one that had preceded it."""
    lineage: list[tuple[str, str | None]] = []
    for identity in (one.identity for one in history):
        if identity not in lineage:
            lineage.append(identity)
            continue
        kept = lineage.index(identity) + 1
        if release.identity in lineage[kept:]:
            return False
        del lineage[kept:]
    return release.identity in lineage[:-1]
