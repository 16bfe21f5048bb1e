"""Makes the samples of data formats 12 (a directory) and 13 (a PostgreSQL dump with the same contents).

From the folder `tests`, with a release that writes these formats:

    PYTHONPATH=. python -m release.make_format_12
"""

from __future__ import annotations

import signal
import time
from pathlib import Path

from polling import WAIT_S, until
from raytx import Client
from release.make_format_4 import main
from release.make_format_8 import states
from release.reading import raytx
from signals import send_signal


def write(client: Client, data: Path) -> None:
    """A fallback, a sleeper with a hold, and a commit that one service has yet to apply."""
    pids = {one["role"]: one["pid"] for one in client.deployment.statuses()}
    client.submit("pick", {"count": 10}, key="picked").outcome(WAIT_S)
    client.submit("sell", {"buyer": "ann", "count": 2}, key="sold").outcome(WAIT_S)
    client.submit("sell", {"buyer": "bob", "count": 3, "waits": True}, key="held").waiting().answer(WAIT_S)
    until(lambda: states(data)["sold"] == "committed" and raytx(data, "audit")["ok"])
    # The second service is frozen until the first has voted and is frozen in turn
    send_signal(pids["pears"], signal.SIGSTOP)
    client.submit("deliver", {"count": 100}, key="carried")
    time.sleep(0.5)
    send_signal(pids["apples"], signal.SIGSTOP)
    send_signal(pids["pears"], signal.SIGCONT)
    until(lambda: states(data).get("carried") == "committing")


if __name__ == "__main__":
    main("orchard", Path(__file__).parents[1] / "format_13", write)
