"""Compare this source with another release: `python -m benchmarks.network.versus_release LOAD`.

`wakes` sends an event to each of many sleeping flows, and waits until all have ended. `plain`
measures the CPU time of an order on raytx's own state, and `databases` of one in two databases.
"""

from functools import partial
from pathlib import Path

from benchmarks.network.sides import Side, network
from benchmarks.paired_runs import Figures, compare, parser_for
from tests.earlier_releases import CURRENT, PREVIOUS


def wakes(side: Side, flows: float) -> Figures:
    return {"flows that wake and end per second": int(flows) / side.ask("wake", int(flows))[0]}


def plain(side: Side, seconds: float) -> Figures:
    burst = side.burst(seconds)
    return {
        "raytx, CPU ms/order": burst.own_cpu_ms,
        "with PostgreSQL, CPU ms/order": burst.cpu_ms,
        "orders/s": burst.orders_per_s,
    }


def databases(side: Side, seconds: float) -> Figures:
    figures = plain(side, seconds)
    side.verify()
    return figures


def main() -> None:
    parser = parser_for(__doc__)
    loads = {load.__name__: load for load in (wakes, plain, databases)}
    parser.add_argument("load", choices=loads)
    parser.add_argument(
        "--against",
        default=PREVIOUS,
        help=f"a commit since {PREVIOUS}, a checkout's absolute path, or `{CURRENT}` as a control",
    )
    parser.add_argument("--delay-ms", type=float, default=2, help="per round trip")
    parser.add_argument("--flows", type=int, default=5_000, help="in each run of `wakes`")
    parser.add_argument("--seconds", type=float, default=1, help="of each run of the other loads")
    parser.add_argument("--in-process", action="store_true", help="run raytx without Ray")
    parser.set_defaults(dir="")
    options = parser.parse_args()
    load = loads[options.load]
    runs = {}
    size = options.flows if load is wakes else options.seconds
    app = "databases" if load is databases else "plain"
    command = "on_raytx", app, "process" if options.in_process else "ray"
    with network(options.delay_ms, options.dir) as net:
        for name, release in ("this", CURRENT), ("other", options.against):
            side = Side(net, command, release=release)
            source = side.ask("source")[0]
            if not Path(source).parents[1].samefile(side.tree):
                raise SystemExit(f"the services run {source}, and not the source in {side.tree}")
            # The first run only warms the deployment up.
            load(side, size // 20 + 1 if load is wakes else size * 3)
            runs[name] = partial(load, side, size)
        compare(runs, options.pairs)


if __name__ == "__main__":
    main()
