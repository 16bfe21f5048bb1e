"""The option that lets shards pass their commands directly to services, as in one process."""

from dataclasses import asdict, dataclass

from raytx.testing import Options

# One seed in this many uses shortcuts. The number shares no factor with those of the workloads.
SHORTCUTS_EVERY = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class WithShortcuts(Options):
    shortcuts: bool = False


def with_shortcuts(options: Options) -> Options:
    return WithShortcuts(**asdict(options), shortcuts=True)
