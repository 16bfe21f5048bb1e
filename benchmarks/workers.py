"""Compare four workers of a Django service with one: `python -m benchmarks.workers`.

Each actor gets a slow core of its own, as in `benchmarks.many_cores`. PostgreSQL and the client are
not slowed down.
"""

import os
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import msgspec

from benchmarks.paired_runs import all_ok, alternate, median_of, parser_for, ratio, say
from benchmarks.run_plan import Measured, Plan
from raytx.testing.postgres_server import PostgresServer

HERE: Final = Path(__file__).resolve().parent
FOUR = "four workers"
ONE = "one worker"
OTHER = "the other checkout"
IN_FLIGHT: Final = 16


def execute(share: float, plan: Plan) -> Measured:
    """Run a plan on a new server. Its `settings` are variables for the run's process."""
    with (
        TemporaryDirectory(dir=plan.scratch or None) as folder,
        PostgresServer(plan.scratch, max_prepared_transactions="64") as server,
    ):
        shutil.copy(HERE / "django_orders.py", folder)
        variables = dict(pair.split("=", 1) for pair in plan.settings) | {"ORDERS_URL": server.url}
        program = [sys.executable, "-c", "from django_orders import main; main()"]
        command = [*program, msgspec.json.encode(plan).decode(), str(share)]
        subprocess.run(command, cwd=folder, env=os.environ | variables, check=True)  # noqa: S603
        return msgspec.json.decode(Path(folder, "result.json").read_bytes(), type=Measured)


def main() -> None:
    def plan(workers: int, checkout: Path = HERE.parent) -> Plan:
        if not (checkout / "raytx" / "__init__.py").is_file():
            parser.error(f"--against: {checkout} is not a checkout of raytx")
        return Plan(
            orders=options.orders * workers,
            warm_up=2 * IN_FLIGHT,
            concurrency=IN_FLIGHT,
            scratch=options.dir,
            settings=[f"ORDERS_WORKERS={workers}", f"PYTHONPATH={checkout.resolve()}"],
        )

    parser = parser_for(__doc__)
    parser.add_argument("--share", type=float, default=0.2, help="of a core, for each actor")
    parser.add_argument("--orders", type=int, default=64, help="for each worker")
    parser.add_argument("--against", type=Path, help="also compare one worker with this checkout")
    parser.set_defaults(dir="")
    options = parser.parse_args()
    sides = {FOUR: plan(4), ONE: plan(1)}
    if options.against:
        sides[OTHER] = plan(1, options.against)
    rounds = alternate(sides, options.pairs, partial(execute, options.share), say)
    say(f"the handler alone takes {median_of(rounds[ONE], 'handler_cpu_ms'):.1f} ms of CPU")
    for side, base in ((FOUR, ONE), (ONE, OTHER)):
        if found := ratio(rounds, side, base, "orders_per_s"):
            say(f"{side} / {base}: {found}")
    sys.exit(0 if all_ok(rounds) else 1)


if __name__ == "__main__":
    main()
