"""Compare an order on own databases with DBOS: `python -m benchmarks.network.versus_dbos`.

Each system keeps its own data in a third database of the same server. DBOS runs in two processes,
so that it can use two cores. The CPU time includes the callers, Ray and PostgreSQL.
"""

from functools import partial
from importlib.util import find_spec
from typing import Final

from benchmarks.network.sides import Side, network
from benchmarks.paired_runs import Figures, compare, parser_for

# The command of each system, and the number of its programs.
SYSTEMS: Final = {
    "raytx on Ray": (("on_raytx", "databases", "ray"), 1),
    "raytx in process": (("on_raytx", "databases", "process"), 1),
    "raytx commits last": (("on_raytx", "last_app:databases", "ray"), 1),
    "raytx direct steps": (("on_raytx", "direct_app:app", "ray"), 1),
    "DBOS datasources": (("on_dbos", "datasources"), 2),
    "DBOS plain steps": (("on_dbos", "steps"), 2),
}
# These place an order with one database and a provider.
WITH_PROVIDER: Final = {
    "raytx commits last": (("on_raytx", "last_app:provider", "ray"), 1),
    "DBOS datasources": (("on_dbos", "datasources", "provider"), 2),
    "DBOS plain steps": (("on_dbos", "steps", "provider"), 2),
}


def measure(side: Side, seconds: float) -> Figures:
    spread = side.burst(seconds)
    figures = {
        "different rows, orders/s": spread.orders_per_s,
        "one popular row, orders/s": side.burst(seconds / 2, callers=8, rows=1).orders_per_s,
        "lone p50, ms": side.burst(seconds / 4, callers=1).p50_ms,
        "CPU ms/order": spread.cpu_ms,
    }
    side.verify()
    return figures


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--delay-ms", type=float, nargs="+", default=[0, 2], help="per round trip")
    parser.add_argument("--seconds", type=float, default=6, help="of each run on different rows")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS)
    parser.add_argument("--provider", action="store_true", help="pay there, and not from a wallet")
    parser.set_defaults(dir="")
    options = parser.parse_args()
    systems = WITH_PROVIDER if options.provider else SYSTEMS
    names = options.systems or list(systems)
    if unknown := [name for name in names if name not in systems]:
        parser.error(f"--systems: {unknown[0]!r} has no order with a provider")
    if any("DBOS" in name for name in names) and not find_spec("dbos"):
        parser.error("dbos is not installed: install the extra `bench`")
    for delay_ms in options.delay_ms:
        with network(delay_ms, options.dir) as net:
            sides = {name: Side(net, *systems[name]) for name in names}
            for side in sides.values():
                side.burst(options.seconds / 2)
            net.server.sql("CHECKPOINT")
            runs = {name: partial(measure, side, options.seconds) for name, side in sides.items()}
            compare(runs, options.pairs)


if __name__ == "__main__":
    main()
