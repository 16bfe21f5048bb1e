"""Keeps checking a standby's code against the transactions that other code has begun."""

import time

from raytx.deploy.check.app_definitions import is_unchanged
from raytx.deploy.check.check_process import Checker, Release
from raytx.deploy.check.obstacles import lasting
from raytx.orchestrator.app_code.import_path import import_path
from raytx.orchestrator.storage.place import Definitions, Place
from raytx.orchestrator.telemetry.event_log import log_event

CHECK_EVERY_S = 2.0


class Fitness:
    """The deploy check of one replica. Its methods raise the same errors as `check_deploy`.

    Attributes:
        problem: the obstacle that makes this code *unfit*, or "".
        is_replaced: whether this code has been deployed, and other code has followed it.
    """

    def __init__(self, place: Place, release: Release, own: Definitions) -> None:
        self._place = place
        self._release = release
        self._own = own
        self._deployed: Definitions | None = None
        self._checker: Checker | None = None
        self.problem = ""
        self.is_replaced = False
        self._was_deployed = False
        self._due_s = 0.0
        self._is_audited = False

    @property
    def is_deployed(self) -> bool:
        return self._checker is None

    def follow(self, deployed: Definitions | None) -> None:
        """Compare with this code from now on."""
        if deployed == self._deployed:
            return
        is_same = is_unchanged(deployed, self._own)
        checker = None if is_same else Checker(self._place, self._release, import_path())
        self.close()
        self._checker = checker
        self._deployed = deployed
        self._due_s = 0.0
        self._is_audited = False
        self._was_deployed |= is_same
        self.is_replaced = self._was_deployed and not is_same
        if is_same:
            self.problem = ""

    def check_if_due(self) -> None:
        if time.monotonic() >= self._due_s:
            self.fits(is_served=True)

    def fits(self, *, is_served: bool) -> bool:
        """Return whether this code could take over now.

        While another replica serves, a transaction that is about to end is no `problem`.
        """
        if (checker := self._checker) is None:
            return True
        checker.start()
        # An audit reads the whole state, so it is repeated only until it passes.
        found = [] if self._is_audited else checker.migration_obstacles()
        self._is_audited = not found
        found = found or [*checker.latest_obstacles(), *checker.latest_migration_obstacles()]
        counted = lasting(self._place, found) if found and is_served else found
        before = self.problem
        self.problem = counted[0].message if counted else ""
        if self.problem not in ("", before):
            log_event("replica_unfit", level="ERROR", message=self.problem)
        self._due_s = time.monotonic() + CHECK_EVERY_S
        return not found

    def close(self) -> None:
        if self._checker is not None:
            self._checker.close()
