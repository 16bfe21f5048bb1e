"""Reloads and rollbacks in a chaos run. They run in the background, so other faults hit them."""

import os
import queue
import threading
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

from raytx.loadgen.chaos.campaign import CliDeployment
from raytx.loadgen.chaos.fault_plan import FaultKind

MODULE = "raytx_chaos_release"
RETRY_S = 1.0
# After the faults have ended, a deploy that fails this often fails the run.
HEALED_ATTEMPTS_MAX = 2


class Releases:
    """A module in `folder` that passes an app on, and that changes with every release."""

    def __init__(self, folder: Path, app_path: str) -> None:
        self.app_path = f"{MODULE}:app"
        self._file = folder / f"{MODULE}.py"
        self._passed_on = app_path
        self._number = 0
        self.write_next()

    def environment(self, inherited: Mapping[str, str]) -> dict[str, str]:
        entries = filter(None, [inherited.get("PYTHONPATH"), str(self._file.parent)])
        return {**inherited, "PYTHONPATH": os.pathsep.join(entries)}

    def write_next(self) -> None:
        self._number += 1
        module, _, attribute = self._passed_on.partition(":")
        draft = self._file.with_suffix(".draft")
        draft.write_text(f"from {module} import {attribute} as app\nRELEASE = {self._number}\n")
        draft.replace(self._file)


class Deploys:
    """Carries out the requested deploys in order, and repeats those that a fault interrupts.

    `counts` receives the numbers of reloads, rollbacks and interrupted attempts.
    """

    def __init__(self, deployed: CliDeployment, releases: Releases, counts: Counter[str]) -> None:
        self._deployed = deployed
        self._releases = releases
        self._counts = counts
        self._asked: queue.Queue[FaultKind | None] = queue.Queue()
        self._healed = threading.Event()
        self._problems: list[str] = []
        self._is_closed = False
        # Held while a command runs.
        self.running = threading.Lock()
        self._thread = threading.Thread(target=self._run, name="chaos-deploys", daemon=True)
        self._thread.start()

    def ask(self, kind: FaultKind) -> None:
        self._asked.put(kind)

    def finish(self) -> None:
        """Wait for the remaining deploys, which no fault disturbs any more."""
        self._healed.set()
        self._asked.put(None)
        self._thread.join()

    def close(self) -> None:
        """Drop the remaining deploys, and wait for the command that is running."""
        self._is_closed = True
        self.finish()

    def problems(self) -> Iterator[str]:
        return iter(self._problems)

    def _run(self) -> None:
        while (kind := self._asked.get()) is not None and not self._problems:
            if kind is FaultKind.ROLLBACK and not self._counts["reloads"]:
                self._deploy(FaultKind.RELOAD)
            self._deploy(kind)

    def _deploy(self, kind: FaultKind) -> None:
        attempts_left = HEALED_ATTEMPTS_MAX
        while attempts_left:
            if self._is_closed:
                return
            if self._healed.is_set():
                attempts_left -= 1
            if kind is FaultKind.RELOAD:
                self._releases.write_next()
            options = ["--previous"] if kind is FaultKind.ROLLBACK else []
            with self.running:
                ended = self._deployed.raytx("reload", *options)
            if not ended.returncode:
                self._counts[f"{kind}s"] += 1
                return
            self._counts["deploys_interrupted"] += 1
            self._healed.wait(RETRY_S)
        self._problems.append(f"a {kind} failed without a fault: {ended.stderr.strip()[-500:]}")
