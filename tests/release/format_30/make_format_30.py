"""Makes the caterer's data in formats 30 and 31.

From the folder `tests`, with a commit that writes these formats:

    PYTHONPATH=. python -m release.make_format_30
"""

import json
import os
import tempfile
from pathlib import Path

from polling import WAIT_S, until
from raytx import Operator, Settings, TransactionQuery, connect
from raytx.admin.data.backup import back_up, copy_deployment
from raytx.orchestrator.storage.engines import place_at
from raytx.testing.postgres_server import PostgresServer
from release.caterer import APP, CALLS, app
from release.packing import KEPT_MS, anonymize_schema, pack
from release.postgres_dumps import dump

FOLDER = Path(__file__).parent


def running(data: Path | str):
    return connect(data, app=APP, in_process=True, settings=Settings(retention_ms=KEPT_MS))


def lose_orders(scratch: Path, data: Path | str) -> None:
    """Restore a backup to `data` that lacks two paid orders."""
    with running(scratch / "lost") as client:
        back_up(place_at(scratch / "lost"), scratch / "backup", lambda *_: None)
        for key in "repeated", "forgotten":
            client.submit("sell", {"customer": key}, key=key).applied().answer(WAIT_S)
    copy_deployment(place_at(scratch / "backup"), place_at(data), app, lambda _: None)


def write(data: Path | str, folder: Path) -> None:
    CALLS.clear()
    with tempfile.TemporaryDirectory() as scratch:
        lose_orders(Path(scratch), data)
    with running(data) as client:

        def find(**filters: object) -> list[object]:
            return client.transactions(TransactionQuery(**filters)).answer(WAIT_S)

        lost = [reference for *_, reference in CALLS]
        Operator(client).list_lost_orders(lost, complete=True, who="ann")
        repeat = client.submit("sell", {"customer": "repeated"}, key="repeated")
        client.submit("cater", {"customer": "host"}, key="party").applied().answer(WAIT_S)
        until(lambda: find(parked=True) and find(flow="bake", sleeping=True))
        client.abandon(repeat)
    references = {name: reference for action, name, reference in CALLS if action == "authorize"}
    (folder / "references.json").write_text(json.dumps(references, indent=2, sort_keys=True) + "\n")


if __name__ == "__main__":
    with PostgresServer() as server, tempfile.TemporaryDirectory() as directory:
        os.environ["XDG_STATE_HOME"] = directory
        data = Path(directory, "caterer")
        write(data, FOLDER)
        # These notes name this machine's folders.
        for note in "backup.json", "source.json":
            (data / note).unlink()
        pack("caterer", data)
        write(f"{server.url}&schema=caterer", FOLDER.with_name("format_31"))
        server.sql("DELETE FROM caterer.notes WHERE name IN ('backup.json', 'source.json')")
        anonymize_schema("caterer", server)
        dump("caterer", server, FOLDER.with_name("format_31"))
