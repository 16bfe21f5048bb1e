"""Draw the README's plot: `python -m benchmarks.fault_timeline docs/images/fault-timeline.svg`.

The run is that of the README's command, and the plots are the first four of its report.
"""

import argparse
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from matplotlib import style
from matplotlib.figure import Figure

from benchmarks.paired_runs import say
from raytx.loadgen import LoadResult, run_load
from raytx.loadgen.results.drawing import STYLE
from raytx.loadgen.results.fault_results import fault_rows
from raytx.loadgen.results.run_plots import plots_of_run

FAULTS = ["10s..20s:partition=payment", "30s:kill=log", "40s..50s:shipping.transient=0.3"]


def draw(result: LoadResult, path: Path) -> None:
    with style.context(["default", STYLE]):
        figure = Figure(figsize=(9.2, 5.6), layout="constrained")
        for axes, (_, plot) in zip(figure.subplots(2, 2).flat, plots_of_run(result), strict=False):
            plot(axes, result)
        figure.savefig(path, metadata={"Date": None, "Creator": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path, help="the SVG file to write")
    out = parser.parse_args().out
    with TemporaryDirectory() as folder:
        result = run_load(folder, rate_per_s=200, duration_s=60, at=FAULTS)
    if not result.ok:
        sys.exit("; ".join(result.failures))
    for row in fault_rows(result.timeline):
        say(", ".join(f"{name}: {cell}" for name, cell in row.items()))
    draw(result, out)


if __name__ == "__main__":
    main()
