"""Compare the serializable shop with the compensating one: `python -m benchmarks.contention`.

The benchmark runs `raytx load` on both shops in alternating order, with 256 orders in flight and
a new data directory each time. All further arguments go to `raytx load`, for example
`--trace FILE`, `--workload hot`, `--flow` or `--shards 2`.
"""

import json
import subprocess
import sys
from functools import partial
from tempfile import TemporaryDirectory

from benchmarks.paired_runs import Figures, compare, parser_for

IN_FLIGHT = 256


def load(folder: str, *arguments: str) -> Figures:
    command = [sys.executable, "-m", "raytx.cli.main", "load", "--json", *arguments]
    with TemporaryDirectory(dir=folder) as data:
        command += ["--data", data]
        done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - the user's own arguments
    if done.returncode:
        raise SystemExit(f"`raytx load {' '.join(arguments)}` failed:\n{done.stderr[-2_000:]}")
    result = json.loads(done.stdout)
    return {
        "orders/s": result["orders_per_s"],
        "p99, ms": result["latency_ms"]["p99"],
        "committed": result["committed"],
        "captured": result["audit"]["totals"]["captured_minor"],
        **result["aborted_by_code"],
    }


def main() -> None:
    options, arguments = parser_for(__doc__).parse_known_args()
    run = partial(load, options.dir, f"--concurrency={IN_FLIGHT}", *arguments)
    compare({"serializable": partial(run, "--serializable"), "compensating": run}, options.pairs)


if __name__ == "__main__":
    main()
