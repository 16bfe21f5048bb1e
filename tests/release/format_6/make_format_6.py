"""Makes the samples of data formats 6 (a directory) and 7 (a PostgreSQL dump with the same contents).

From the folder `tests`, with a release that writes these formats:

    PYTHONPATH=. python -m release.make_format_6
"""

from __future__ import annotations

from pathlib import Path

from polling import WAIT_S
from raytx import Client
from release.ferry import Berth, Crossing, Deck, boarding, cross
from release.make_format_4 import main
from release.reading import wait_until_ended


def write(client: Client, data: Path) -> None:
    """A commit after an event, and a sleeper; both have abandoned steps."""
    sailed = client.submit(cross, Crossing(place=Berth(name="1"), note=None), key="sailed")
    sailed.accepted().answer(WAIT_S)
    client.signal(boarding, Crossing(place=Deck(name="1")), key="sailed").answer(WAIT_S)
    sailed.outcome(WAIT_S)
    wait_until_ended(data)
    client.submit(cross, Crossing(place=Deck(name="2")), key="asleep").waiting().answer(WAIT_S)


if __name__ == "__main__":
    main("ferry", Path(__file__).parents[1] / "format_7", write)
