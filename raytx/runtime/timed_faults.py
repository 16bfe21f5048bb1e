"""An actor's table of the timed faults of a rehearsal.

Every actor hears of every fault, and ends it by its own clock. The faults are also kept in files,
which the actors of a machine share, so that an actor that restarts is still subject to them.
"""

import asyncio
import hashlib
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from raytx.rpc.transport import service_actor, service_of_worker
from raytx.runtime import freezer
from raytx.telemetry.event_log import log_event
from raytx.wire.timed_faults import FaultKind, FaultOrder, FaultReport, TimedFault

# The time for an actor's answer to leave before the actor is killed.
_ANSWER_S = 0.02


@dataclass(slots=True)
class _Entry:
    fault: TimedFault
    path: Path
    until_s: float
    strikes: int = 0

    @property
    def struck_mark(self) -> Path:
        return self.path.with_suffix(".struck")

    @property
    def ended_mark(self) -> Path:
        return self.path.with_suffix(".ended")


class TimedFaults:
    """The faults that one actor knows of. Only `note_strike` may be called outside its loop.

    `folder` belongs to the deployment's present start.

    Attributes:
        on: the faults of all actors that are on now, the oldest first.
        changed: called when a simulated failure of this actor's service begins or ends.
    """

    def __init__(self, actor: str, folder: Path, wall_ms: Callable[[], int]) -> None:
        self.actor = actor
        self.on: tuple[TimedFault, ...] = ()
        self.changed: Callable[[], None] = lambda: None
        worker_of = service_of_worker(actor)
        self._service = service_actor(worker_of) if worker_of else actor
        self._folder = folder
        self._wall_ms = wall_ms
        self._entries: dict[str, _Entry] = {}
        self._timer: asyncio.TimerHandle | None = None
        for earlier in folder.parent.glob("*"):
            if earlier != folder:
                shutil.rmtree(earlier, ignore_errors=True)
        self.read_files()

    @property
    def simulated(self) -> dict[str, float]:
        """The simulated failures of this actor's service. A later fault overrides an earlier."""
        return {name: value for fault in self._own() for name, value in fault.values.items()}

    def read_files(self) -> None:
        """Learn of the faults that began while this actor was down."""
        orders = []
        for path in self._folder.glob("*.order"):
            with suppress(OSError, msgspec.DecodeError):
                orders.append(msgspec.msgpack.decode(path.read_bytes(), type=FaultOrder))
        for order in sorted(orders, key=lambda order: order.begun_ms):
            self._enter(order)
        self._refresh()

    def obey(self, order: FaultOrder) -> None:
        fault = order.fault
        entry = self._enter(order)
        is_on = entry.until_s > time.monotonic()
        if is_on and fault not in self.on:
            self._log("fault_began", fault)
        # A fault that cannot be saved still holds until this actor restarts.
        with suppress(OSError):
            self._folder.mkdir(parents=True, exist_ok=True)
            draft = entry.path.with_suffix(f".{self.actor}")
            draft.write_bytes(msgspec.msgpack.encode(order))
            draft.replace(entry.path if is_on else entry.ended_mark)
        self._refresh()
        is_for_this_process = fault.kind.needs_process and fault.actor == self.actor
        if is_on and is_for_this_process and not _strikes_of(entry):
            self.note_strike(fault)
            self._strike_process(entry)

    def note_strike(self, fault: TimedFault) -> None:
        entry = self._entries[fault.id]
        entry.strikes += 1
        if entry.strikes == 1:
            # The strike may end this process, and its count with it.
            with suppress(OSError):
                entry.struck_mark.touch()

    def note_simulated(self, name: str) -> None:
        """Count a strike for the fault that has set this field of `FaultSettings`, if any."""
        setting = [fault for fault in self._own() if name in fault.values]
        if setting:
            self.note_strike(setting[-1])

    def reports(self, fault_id: str = "") -> list[FaultReport]:
        """Report on one fault, or by default on those that are on."""
        ids = [fault_id] if fault_id else [fault.id for fault in self.on]
        entries = [self._entries[one] for one in ids if one in self._entries]
        now_s = time.monotonic()
        return [
            FaultReport(
                entry.fault, max(round((entry.until_s - now_s) * 1_000), 0), _strikes_of(entry)
            )
            for entry in entries
        ]

    def _own(self) -> list[TimedFault]:
        return [fault for fault in self.on if fault.actor == self._service and fault.values]

    def _enter(self, order: FaultOrder) -> _Entry:
        # A clock that is behind the sender's must not prolong the fault.
        left_ms = order.until_ms - max(self._wall_ms(), order.begun_ms)
        until_s = time.monotonic() + left_ms / 1_000
        name = hashlib.sha256(order.fault.id.encode()).hexdigest()
        new = _Entry(order.fault, self._folder / f"{name}.order", until_s)
        entry = self._entries.setdefault(order.fault.id, new)
        entry.until_s = 0 if entry.ended_mark.exists() else min(entry.until_s, until_s)
        return entry

    def _refresh(self) -> None:
        """Work out which faults are on, and do so again when the first of them ends."""
        now_s = time.monotonic()
        entries = [entry for entry in self._entries.values() if entry.until_s > now_s]
        before = self.on
        simulated = self.simulated
        self.on = tuple(entry.fault for entry in entries)
        if self._timer is not None:
            self._timer.cancel()
        if entries:
            left_s = min(entry.until_s for entry in entries) - now_s
            self._timer = asyncio.get_running_loop().call_later(left_s, self._refresh)
        for fault in before:
            if fault not in self.on:
                self._log("fault_ended", fault)
        if self.simulated != simulated:
            self.changed()

    def _log(self, event: str, fault: TimedFault) -> None:
        if fault.actor == self.actor:
            values: dict[str, Any] = {"faults": fault.values} if fault.values else {}
            # A load renews its lasting simulated failures every few seconds.
            level = "INFO" if fault.values else "WARNING"
            log_event(event, level=level, status=fault.kind, **values)

    def _strike_process(self, entry: _Entry) -> None:
        loop = asyncio.get_running_loop()
        if entry.fault.kind is FaultKind.KILL:
            loop.call_later(_ANSWER_S, os.kill, os.getpid(), signal.SIGKILL)
            return
        arguments = [freezer.__file__, str(entry.until_s), str(entry.ended_mark)]
        child = subprocess.Popen([sys.executable, "-I", "-S", *arguments])  # noqa: S603 - raytx's own script
        loop.run_in_executor(None, child.wait)


def _strikes_of(entry: _Entry) -> int:
    return entry.strikes or int(entry.struck_mark.exists())
