"""Makes the hangar's data in a directory and in PostgreSQL.

From the folder `tests`, with a Python that has the commit for that sample installed:

    PYTHONPATH=. python -m release.make_hangar hangar        # formats 32 and 33
    PYTHONPATH=. python -m release.make_hangar early_hangar  # commit 82a44ff52
"""

import os
import sys
import tempfile
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

from polling import WAIT_S
from raytx import Settings, connect
from raytx.testing.postgres_server import PostgresServer
from release.hangar import APP
from release.packing import KEPT_MS, anonymize_schema, pack
from release.postgres_dumps import dump
from release.reading import folder

HOUR = timedelta(hours=1)


def write(data: Path | str) -> None:
    with connect(data, app=APP, in_process=True, settings=Settings(retention_ms=KEPT_MS)) as client:
        for pilot in "lands", "asleep":
            handle = client.submit("rent", {"pilot": pilot}, key=pilot)
            assert handle.waiting().answer(WAIT_S)
            client.abandon(handle)
        # This flow has no stage of its own yet.
        at = datetime.now(UTC) + timedelta(seconds=50)
        client.start("rent", {"pilot": "delayed"}, key="delayed", at=at).answer(WAIT_S)
        handle = client.submit("charter", {"pilot": "saga"}, key="saga", deadline_ms=HOUR)
        time.sleep(1)
        client.abandon(handle)


if __name__ == "__main__":
    name = sys.argv[1]
    with PostgresServer() as server, tempfile.TemporaryDirectory() as directory:
        os.environ["XDG_STATE_HOME"] = directory
        write(Path(directory, name))
        pack(name, Path(directory, name))
        write(f"{server.url}&schema=sql_{name}")
        anonymize_schema(f"sql_{name}", server)
        dump(f"sql_{name}", server, folder(f"sql_{name}"))
