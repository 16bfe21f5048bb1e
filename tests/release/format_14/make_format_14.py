"""Makes the samples of data formats 14 (a directory) and 15 (a PostgreSQL dump with the same contents).

From the folder `tests`, with a release that writes these formats:

    PYTHONPATH=. python -m release.make_format_14
"""

from __future__ import annotations

from pathlib import Path

from polling import WAIT_S, until
from raytx import Client
from release.make_format_4 import main
from release.make_format_8 import states


def write(client: Client, data: Path) -> None:
    """A started flow that sleeps with an authorization under its derived key."""
    client.submit("deliver", {"number": 1}, key="issue/1").outcome(WAIT_S)
    until(lambda: states(data)["issue/1"] == "committed")
    client.lookup(key="issue/2").waiting().answer(WAIT_S)


if __name__ == "__main__":
    main("magazine", Path(__file__).parents[1] / "format_15", write)
