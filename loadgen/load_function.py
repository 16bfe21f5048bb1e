"""`run_load`, which does in a program what `raytx load` does on the command line."""

import warnings
from functools import partial
from pathlib import Path
from typing import Unpack

from rich.console import Console

from raytx.errors import DefiniteError, invalid_input
from raytx.loadgen.load import run_plan
from raytx.loadgen.load_options import LoadOptions, checked_files, checked_options, make_plan
from raytx.loadgen.results.output_files import OutputFiles
from raytx.loadgen.results.schema import LoadResult
from raytx.loadgen.results.summary import Summary
from raytx.storage.engines import place_at
from raytx.storage.postgres.url import is_url


def run_load(data: str | Path = "raytx-data", **options: Unpack[LoadOptions]) -> LoadResult:
    """Run one load test as `raytx load` does, and return its result. Progress goes to stderr.

    Args:
        data: the data directory, or a PostgreSQL URL. If no deployment is running there, the call
            starts one and stops it afterwards.
        **options: the command's options, such as `workload="orders:buy"`, `rate_per_s=200`,
            `duration_s=60`, `at=["30s:kill=log"]` and `report="study.html"`. See `LoadOptions`.

    Returns:
        The result. A failed check raises nothing, so look at `ok` and `failures`.

    Raises:
        DefiniteError: E_INVALID_INPUT or E_CONFIG for a wrong option; no order was placed.
        IndefiniteError: E_UNREACHABLE if the deployment cannot be reached. If an error ends the run
            midway, the files are first written with the results so far.
        KeyboardInterrupt: after Ctrl-C, once the files have been written with the results so far.
    """
    if not isinstance(data, str | Path) or not data:
        raise invalid_input(f"data: must be a directory or a PostgreSQL URL; got {data!r}", "data")
    path = place_at(data).path if is_url(data) else Path(data)
    checked = checked_options(options)
    files = checked_files(path, checked)
    console = Console(emoji=False, stderr=True)
    summary = run_plan(make_plan(path, checked), console, keep=partial(_write, files))
    result = _write(files, summary)
    if result.interrupted:
        raise KeyboardInterrupt
    return result


def _write(files: OutputFiles, summary: Summary) -> LoadResult:
    result = summary.result()
    for write in files.writers(summary.to_json(), [result]):
        try:
            write()
        except DefiniteError as error:
            # Raising would lose the result, which the caller can still save.
            warnings.warn(error.message, RuntimeWarning, stacklevel=3)
    return result
