"""Compare every style of order with DBOS, in one run: `python -m benchmarks.network.versus_dbos`.

Each system keeps its own data in a third database of the same server. DBOS runs in two processes,
so that it can use two cores. The CPU time includes the callers, Ray and PostgreSQL. Each ratio
divides a figure by that of DBOS's plain steps, for the same order in the same round. A system on
Ray has a dozen processes, so it runs only during its own turns.
"""

from argparse import Namespace
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from statistics import median
from typing import Final

from benchmarks.network.sides import Network, Side, network
from benchmarks.paired_runs import Figures, parser_for, ratio_of, run_in_turns, say

BASE: Final = "DBOS plain steps"
# The command of each system, by its order. Neighbours here also run one after the other.
SYSTEMS: Final[Mapping[str, Mapping[str, tuple[str, ...]]]] = {
    "provider": {
        "raytx on Ray": ("on_raytx", "last_app:provider", "ray"),
        "raytx in process": ("on_raytx", "last_app:provider", "process"),
        "raytx SERIALIZABLE": ("on_raytx", "last_app:serializable_provider", "process"),
        BASE: ("on_dbos", "steps", "provider"),
        "DBOS datasources": ("on_dbos", "datasources", "provider"),
        "DBOS SERIALIZABLE": ("on_dbos", "datasources", "serializable", "provider"),
    },
    "two databases": {
        "direct steps on Ray": ("on_raytx", "direct_app:app", "ray"),
        "commits_last on Ray": ("on_raytx", "last_app:databases", "ray"),
        "commits_last in process": ("on_raytx", "last_app:databases", "process"),
        "direct steps in process": ("on_raytx", "direct_app:app", "process"),
        BASE: ("on_dbos", "steps"),
        "prepared in process": ("on_raytx", "databases", "process"),
        "prepared on Ray": ("on_raytx", "databases", "ray"),
        "DBOS datasources": ("on_dbos", "datasources"),
    },
}


def measure(side: Side, seconds: float, buyers: int) -> Figures:
    spread = side.burst(seconds)
    figures = {
        "different rows, orders/s": spread.orders_per_s,
        "one popular row, orders/s": side.burst(seconds / 2, rows=1).orders_per_s,
        "lone p50, ms": side.burst(seconds / 4, callers=1).p50_ms,
        "CPU ms/order": spread.cpu_ms,
    }
    if side.has_provider:
        sale = side.sale(buyers)
        figures[f"sale to {buyers} buyers, s"] = buyers / sale.orders_per_s
        figures["sale, CPU ms/order"] = sale.cpu_ms
    side.verify()
    return figures


def warmed_up(net: Network, name: str, command: Sequence[str], options: Namespace) -> Side:
    side = Side(net, command, programs=2 if "DBOS" in name else 1)
    measure(side, options.seconds / 2, options.buyers // 4 + 2)
    return side


def measure_afresh(net: Network, name: str, command: Sequence[str], options: Namespace) -> Figures:
    """Start a system, measure it, and stop it again."""
    with ExitStack() as stack:
        side = warmed_up(net._replace(stack=stack), name, command, options)
        return measure(side, options.seconds, options.buyers)


def report(order: str, runs: Mapping[str, list[Figures]]) -> None:
    """Print the median of each figure of one order, and its ratio to the base's."""
    sides = {name: runs[key] for name in SYSTEMS[order] if (key := f"{order}: {name}") in runs}
    labels = {label: None for side in sides.values() for label in side[0]}
    for label in labels:
        say(f"{order}: {label}")
        values = {name: [run[label] for run in side] for name, side in sides.items()}
        for name, own in values.items():
            ratio = None if name == BASE else ratio_of(own, values.get(BASE, []))
            say(f"  {name:24}{median(own):10,.1f}  {ratio or ''}")


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--delay-ms", type=float, nargs="+", default=[2], help="per round trip")
    parser.add_argument("--seconds", type=float, default=4, help="of each run on different rows")
    parser.add_argument("--buyers", type=int, default=200, help="in the sale; an even number")
    parser.add_argument("--systems", nargs="+", default=[""], help="parts of their names")
    parser.set_defaults(dir="")
    options = parser.parse_args()
    commands = {
        f"{order}: {name}": command
        for order, systems in SYSTEMS.items()
        for name, command in systems.items()
    }
    chosen = [name for name in commands if any(part in name for part in options.systems)]
    if not chosen:
        parser.error(f"--systems: no system has such a name; choose from {', '.join(commands)}")
    if any("DBOS" in name for name in chosen) and not find_spec("dbos"):
        parser.error("dbos is not installed: install the extra `bench`")
    for delay_ms in options.delay_ms:
        with network(delay_ms, options.dir) as net:
            runs = {}
            for name in chosen:
                if "Ray" in name:
                    runs[name] = partial(measure_afresh, net, name, commands[name], options)
                else:
                    side = warmed_up(net, name, commands[name], options)
                    runs[name] = partial(measure, side, options.seconds, options.buyers)
            net.server.sql("CHECKPOINT")
            figures = run_in_turns(runs, options.pairs)
        for order in SYSTEMS:
            report(order, figures)


if __name__ == "__main__":
    main()
