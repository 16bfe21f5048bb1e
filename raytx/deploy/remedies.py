"""The parts of remedies that depend on how a deployment runs."""

from enum import Enum, auto
from importlib.util import find_spec

from raytx.orchestrator.storage.place import DeploymentRecord


class RunMode(Enum):
    ON_RAY = auto()
    # `raytx up --in-process`
    ONE_PROCESS = auto()
    # `connect(..., in_process=True)`, or `raytx dev`
    IN_PROGRAM = auto()

    @classmethod
    def of(cls, record: DeploymentRecord | None) -> "RunMode":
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
