"""Makes the samples of data formats 16 (a directory) and 17 (a PostgreSQL dump with the same contents).

From the folder `tests`, with a release that writes these formats:

    PYTHONPATH=. python -m release.make_format_16
"""

from __future__ import annotations

from pathlib import Path

from polling import WAIT_S, until
from raytx import Client
from release.make_format_4 import main
from release.reading import raytx


def write(client: Client, data: Path) -> None:
    """A hold of two parts, with two settled steps and one that an attempt may undo."""
    client.submit("basket", {"count": 9}, key="basket").waiting().answer(WAIT_S)
    client.signal("fewer", {"count": 2}, key="basket", item="1").answer(WAIT_S)
    until(lambda: [one["amount"] for one in raytx(data, "holds", "rentals")["holds"]] == [7])


if __name__ == "__main__":
    main("outfitter", Path(__file__).parents[1] / "format_17", write)
