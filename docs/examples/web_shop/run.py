"""Starts three web services, places orders, kills a service on the way, and audits the result."""

import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from books import problems
from checkout import checkout, example, notifications
from servers import HERE, running_services

from raytx import Client, Outcome, connect

ORDERS = [example(n) for n in range(60)]


def place(client: Client, number: int) -> Outcome[int]:
    order = ORDERS[number]
    return client.submit(checkout, order, key=order.reference).outcome()


with running_services() as servers, tempfile.TemporaryDirectory() as data:
    with connect(data, app="checkout:app") as client, ThreadPoolExecutor(8) as callers:
        pending = [callers.submit(place, client, number) for number in range(len(ORDERS))]
        pending[20].result()
        print("killing the payment service, and starting it again")
        servers["payment"].kill()
        servers["payment"].start()
        outcomes = [future.result() for future in pending]
        committed = [order for order, one in zip(ORDERS, outcomes, strict=True) if one.committed]
        while len(sent := client.query(notifications.query_sent).answer()) < len(committed):
            time.sleep(0.1)
    for ending, count in sorted(Counter(one.code or one.status for one in outcomes).items()):
        print(f"{count:3} {ending}")
    found = list(problems(servers, committed))
    print(f"{len(sent):3} notifications")
    print("\n".join(found) or "every table matches the outcomes, and nothing is prepared")
    command = [sys.executable, "-m", "raytx.cli.main", "audit", "--data", data]
    audit = subprocess.run(command, cwd=HERE, check=False)
sys.exit(bool(found) or audit.returncode)
