"""Options that all chaos runs have, and the command that repeats a run."""

from __future__ import annotations

import shlex
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path

from raytx.orchestrator.core.settings import Transport

# Time for one round
ROUND_S = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CampaignOptions(ABC):
    """Options that all chaos runs have.

    Attributes:
        app: import path of the app.
        seed: of the faults, the orders and simulated failures.
        data: data directory, which is kept with the histories next to it; None: a temporary one.
        disk_mb: size of a tmpfs for the data directory, instead of `data`; needed for full disks.
        shards: number of orchestrators.
        concurrency: orders in flight.
        lines: lines per order.
        transport: how the deployment's processes call each other.
    """

    app: str
    seed: int = 1
    data: Path | None = None
    disk_mb: int | None = None
    shards: int = 2
    concurrency: int = 128
    lines: str | None = "1-3"
    transport: Transport = Transport.DIRECT

    @property
    @abstractmethod
    def seconds(self) -> float:
        """For about how long orders are placed."""

    @abstractmethod
    def flags(self) -> dict[str, object]:
        """Return the flags of this kind of run, with their values; None leaves one out."""

    def replay(self) -> str:
        """Return the command that repeats the run in a temporary directory."""
        flags = self.flags() | {
            "--seed": self.seed,
            "--app": self.app,
            "--shards": self.shards,
            "--concurrency": self.concurrency,
            "--lines": self.lines or None,
            "--disk-mb": self.disk_mb,
            "--transport": None if self.transport is Transport.DIRECT else self.transport,
        }
        words = ["raytx", "chaos"]
        for flag, value in flags.items():
            if value is not None:
                words += [flag, str(value)]
        return shlex.join(words)


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundOptions(CampaignOptions):
    """Options of a run that injects one fault in each of its `rounds`."""

    rounds: int

    @property
    def seconds(self) -> float:
        """For about how long orders are placed."""
        return self.rounds * ROUND_S
