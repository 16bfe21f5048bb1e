"""Makes the samples of data formats 4 (a directory) and 5 (a PostgreSQL dump with the same contents).

From the folder `tests`, with a release that writes these formats:

    PYTHONPATH=. python -m release.make_format_4
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from polling import WAIT_S, until
from raytx import Client, Settings, connect
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.testing.postgres_server import PostgresServer
from release.make_format import KEPT_MS, is_asked, pack
from release.postgres_dumps import make
from release.reading import folder, raytx
from release.theatre import Approval, Booking, approval, book
from signals import send_signal


def write(client: Client, data: Path) -> None:
    """Two commits, one after an event; a refusal; a sleeper; and a commit whose lock row is not applied."""
    client.submit(book, Booking(guest="ann", seat="1"), key="plain").outcome(WAIT_S)
    client.submit(book, Booking(guest="bob", seat="1"), key="refused").outcome(WAIT_S)
    approved = client.submit(book, Booking(guest="cleo", seat="2", needs_approval=True), key="approved")
    asleep = client.submit(book, Booking(guest="dan", seat="3", needs_approval=True), key="asleep")
    for handle in (approved, asleep):
        handle.waiting().answer(WAIT_S)
    client.signal(approval, Approval(by="eve"), key="approved").answer(WAIT_S)
    approved.outcome(WAIT_S)
    (seats,) = [one["pid"] for one in client.deployment.statuses() if one["name"].endswith("seats")]
    client.submit(book, Booking(guest="slow", seat="4"), key="locked")
    until(lambda: is_asked(data))
    send_signal(seats, signal.SIGSTOP)
    until(lambda: raytx(data, "list", "--key", "locked")["transactions"][0]["state"] == "committing")


def write_and_kill(data: Path | str, app: str, write: Callable[[Client, Path], None]) -> None:
    client = connect(data, app=app, settings=Settings(shards=1, retention_ms=KEPT_MS))
    actors = [one["pid"] for one in client.deployment.statuses()]
    try:
        write(client, place_at(data).path)
    except BaseException:
        client.close()
        raise
    record = place_at(data).record()
    # The supervisor first, or it would start the others again
    for pid in (*(one.pid for one in (record.owner, *record.processes)), *actors, os.getpid()):
        with suppress(ProcessLookupError):
            send_signal(pid, signal.SIGKILL)


def main(name: str, dump_folder: Path, write: Callable[[Client, Path], None]) -> None:
    """Write the sample of the app `release.NAME` in a process of its own, and store it for both engines."""
    if len(sys.argv) > 1:
        write_and_kill(Path(sys.argv[1]), f"release.{name}:app", write)
    with PostgresServer() as server, tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch, "written")
        written = subprocess.run([sys.executable, sys.argv[0], str(directory)], check=False)
        assert written.returncode == -signal.SIGKILL, written
        for one in (folder(name), dump_folder):
            one.mkdir(exist_ok=True)
        pack(name, directory)
        make(name, server, Path(scratch), dump_folder)


if __name__ == "__main__":
    main("theatre", Path(__file__).parents[1] / "format_5", write)
