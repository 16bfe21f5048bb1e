"""Makes the samples of data formats 8 (a directory) and 9 (a PostgreSQL dump with the same contents).

From the folder `tests`, with a release that writes these formats:

    PYTHONPATH=. python -m release.make_format_8
"""

from __future__ import annotations

import signal
import time
from pathlib import Path

from polling import WAIT_S, until
from raytx import Client, Operator, TransactionQuery
from release.choir import Singer, answer, duet, joining, payment
from release.make_format_4 import main
from release.reading import raytx, wait_until_ended
from signals import send_signal


def write(client: Client, data: Path) -> None:
    """An erased commit, a delayed child, a sleeper that has received one event, and a chain that is not applied."""
    client.submit(payment, Singer(name="erased"), key="erased").outcome(WAIT_S)
    wait_until_ended(data)
    Operator(client).forget(TransactionQuery(labels={"singer": "erased"}), who="ann", reason="on request")
    client.submit(joining, Singer(name="bob"), key="parent").outcome(WAIT_S)
    client.submit(duet, Singer(name="cleo"), key="duet").waiting().answer(WAIT_S)
    client.signal(answer, Singer(name="dan"), key="duet", item="dan").answer(WAIT_S)
    client.submit(duet, Singer(name="cleo"), key="duet").waiting().answer(WAIT_S)
    until(lambda: len(states(data)) == 4 and states(data)["parent"] == "committed")
    pids = {one["name"].removeprefix("service-"): one["pid"] for one in client.deployment.statuses()}
    send_signal(pids["seats"], signal.SIGSTOP)
    for key in ("first", "second"):
        transaction = client.submit(payment, Singer(name=key), key=key).accepted().answer(WAIT_S)
        until(lambda: any(step["locks"] for step in raytx(data, "show", transaction)["steps"]))  # noqa: B023
    time.sleep(1)  # until the vote has reached the shard
    send_signal(pids["fees"], signal.SIGSTOP)
    send_signal(pids["seats"], signal.SIGCONT)
    until(lambda: states(data)["second"] == "committing")


def states(data: Path) -> dict[str, str]:
    return {row["key"]: row["state"] for row in raytx(data, "list")["transactions"]}


if __name__ == "__main__":
    main("choir", Path(__file__).parents[1] / "format_9", write)
