"""`raytx top`: a live view of a deployment's rates, latencies and states."""

import contextlib
import json
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.live import Live

from raytx.orchestrator.admin.health import describe_pause
from raytx.orchestrator.cli import output
from raytx.orchestrator.cli.options import DATA_DEFAULT, SECONDS_MAX, Data, Json
from raytx.orchestrator.cli.output import report_errors
from raytx.orchestrator.cli.top_snapshot import frame
from raytx.orchestrator.cli.top_view import view
from raytx.orchestrator.errors import RaytxError
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.transaction_log.reader import LogReader

if TYPE_CHECKING:
    from raytx.orchestrator.deploy.attachment import Deployment

Statuses = list[dict[str, Any]]


def top(
    *,
    data: Data = DATA_DEFAULT,
    every: Annotated[
        float, typer.Option(min=0.1, max=3_600, help="Seconds between two updates.")
    ] = 2.0,
    once: Annotated[bool, typer.Option("--once", help="Print one update, then exit.")] = False,
    timeout: Annotated[
        float, typer.Option(min=0.1, max=SECONDS_MAX, help="Seconds to wait for each actor.")
    ] = 5.0,
    as_json: Json = False,
) -> None:
    """Show rates, latencies and states, live until Ctrl-C; exit 3 if nothing runs.

    Prints one update where the output is no terminal.

    Example: raytx top --every 5
    """
    with report_errors(as_json=as_json):
        reader = StatusReader(data, timeout)
        try:
            console = output.console()
            if as_json or once or not console.is_terminal:
                found, remarks = next(reader.frames(every))
                if as_json:
                    typer.echo(json.dumps(found | {"remarks": remarks}))
                else:
                    console.print(view(found, reader.heading, remarks, console.width))
                return
            with (
                contextlib.suppress(KeyboardInterrupt),
                Live(console=console, screen=True, auto_refresh=False) as live,
            ):
                for found, remarks in reader.frames(every):
                    live.update(view(found, reader.heading, remarks, console.width), refresh=True)
        finally:
            reader.close()


class StatusReader:
    """Reads the statuses of a deployment repeatedly, also after it was restarted.

    Args:
        data: its data directory.
        timeout_s: how long to wait for the slowest actor.

    Raises:
        IndefiniteError: E_UNREACHABLE: nothing runs there.
    """

    def __init__(self, data: Path, timeout_s: float) -> None:
        self._place, self._timeout_s = place_at(data), timeout_s
        self._deployment = self._attach()

    @property
    def heading(self) -> str:
        """The title of the view."""
        return f"raytx top  {self._place.data}"

    def frames(self, every_s: float) -> Iterator[tuple[dict[str, Any], list[str]]]:
        """Yield a frame and remarks to show above it, every so many seconds, endlessly."""
        before, _ = self._read()
        # Never set: rates are measured between two readings, so the time has to pass.
        pause = threading.Event()
        while True:
            pause.wait(every_s)
            after, remarks = self._read()
            yield frame(before, after), remarks
            before = after

    def close(self) -> None:
        """Detach from the deployment."""
        self._deployment.stop()

    def _attach(self) -> "Deployment":
        from raytx.orchestrator.deploy.attachment import attach  # noqa: PLC0415

        return attach(self._place.path)

    def _read(self) -> tuple[Statuses, list[str]]:
        """Return every actor's status, with remarks; attach again if the deployment restarted."""
        try:
            record = self._place.record()
            if record is not None and record.run != self._deployment.run:
                self._deployment.stop()
                self._deployment = self._attach()
            return self._deployment.statuses(self._timeout_s), self._paused()
        except RaytxError as error:
            return [], [f"{error.code}: {error.message}"]

    def _paused(self) -> list[str]:
        with closing(LogReader(self._place.read_log())) as log:
            return [f"paused: {describe_pause(one)}" for one in log.pauses().paused]
