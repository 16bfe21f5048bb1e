"""Makes the samples of data formats 10 (a directory) and 11 (a PostgreSQL dump with the same contents).

From the folder `tests`, with a release that writes these formats:

    PYTHONPATH=. python -m release.make_format_10
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from polling import WAIT_S, until
from raytx import Client, Operator
from release.make_format_4 import main
from release.make_format_8 import states
from release.reading import raytx


def write(client: Client, data: Path) -> None:
    """A child that has aborted, a child that is parked before its decision, and a skipped tick."""
    client.submit("open", {"name": "ann"}, key="parent").outcome(WAIT_S)
    until(lambda: states(data).get("aborted") == "aborted" and raytx(data, "list", "--parked")["transactions"])
    time.sleep(60 - time.time() % 60)
    until(lambda: raytx(data, "status")["schedules"][0]["code"])
    Operator(client).catch_up("heat", skip=True, who="ann")


if __name__ == "__main__":
    os.environ["REGATTA_HAS_BUG"] = "1"
    main("regatta", Path(__file__).parents[1] / "format_11", write)
