"""Makes the dairy's data in formats 28 and 29.

From the folder `tests`, with a commit that writes these formats:

    PYTHONPATH=. python -m release.make_format_28
"""

import json
import os
import tempfile
from pathlib import Path
from unittest.mock import patch

from polling import WAIT_S, until
from raytx import Settings, connect
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.transaction_log import actor as log_actor
from raytx.testing.postgres_server import PostgresServer
from release.dairy import APP, CALLS
from release.packing import KEPT_MS, anonymize_schema, pack
from release.postgres_dumps import dump
from release.reading import raytx
from aged_shop import DAY_NS, MovedClock
import time

FOLDER = Path(__file__).parent


def states(data: str) -> dict[str, str]:
    return {row["key"]: row["state"] for row in raytx(place_at(data).path, "list")["transactions"]}


def write(data: str, folder: Path) -> None:
    clock = MovedClock(-40 * DAY_NS)
    with (
        clock.installed(),
        patch.object(log_actor, "PURGE_EVERY_S", 0.2),
        connect(data, app=APP, in_process=True) as client,
    ):
        assert (
            client.submit("deliver", {"name": "old"}, key="spent")
            .applied()
            .answer(WAIT_S)
            .committed
        )

        def let_a_week_pass() -> dict[str, str]:
            clock.ahead_ns = min(clock.ahead_ns + 8 * DAY_NS, 0)
            time.sleep(1)
            return states(data)

        until(let_a_week_pass, {})
    CALLS.clear()
    with connect(data, app=APP, in_process=True, settings=Settings(retention_ms=KEPT_MS)) as client:
        assert (
            client.submit("go_round", {"names": ["ada", "absent"]}, key="round")
            .outcome(WAIT_S)
            .committed
        )
        until(lambda: states(data).get("stop/ada"), "committed")
        until(lambda: "stop/absent" in states(data))
        for handle in (
            client.lookup(key="stop/absent"),
            client.submit("deliver", {"name": "absent caller"}, key="order"),
            client.submit("take_back", {"name": "ada"}, key="refund"),
        ):
            assert handle.waiting().answer(WAIT_S)
            client.abandon(handle)
    references = {name: reference for action, name, reference in CALLS if action == "authorize"}
    (folder / "references.json").write_text(json.dumps(references, indent=2, sort_keys=True) + "\n")


if __name__ == "__main__":
    with PostgresServer() as server, tempfile.TemporaryDirectory() as directory:
        os.environ["XDG_STATE_HOME"] = directory
        write(f"{directory}/dairy", FOLDER)
        pack("dairy", Path(directory, "dairy"))
        write(f"{server.url}&schema=dairy", FOLDER.with_name("format_29"))
        anonymize_schema("dairy", server)
        dump("dairy", server, FOLDER.with_name("format_29"))
