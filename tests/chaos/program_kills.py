"""Kills a program under load again and again, and reopens its data in alternating modes.

On Ray, the supervisor is killed together with the program. One in-process kill in five comes during
the start. At the end, every outcome that was reported must still stand, every transaction
must have ended, and the audit must pass.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import deque
from pathlib import Path

from raytx import Client, DefiniteError, connect
from raytx.admin.audit.auditor import audit
from raytx.orchestrator.transaction_log.reader import wait_until_finished
from raytx.storage.engines import place_at
from raytx.storage.processes import wait_for_exit

sys.path.insert(0, str(Path(__file__).parents[1]))
from integration.shop import POOR, order
from polling import WAIT_S
from signals import send_signal

APP = "raytx.actors.shop:app"
IN_FLIGHT = 32
LOOKUPS_AT_ONCE = 256
BOOKS = {
    "stock": [{"sku": "85123A", "quantity": 1_000_000}],
    "accounts": [{"account": "13047", "amount_minor": 10**9}, {"account": POOR, "amount_minor": 1}],
}
# The transaction's id and status for each key
Reported = dict[str, list[str]]


def place_orders(data: str, mode: str, prefix: str) -> None:
    """Place orders until this process is killed, and print each outcome."""
    os.write(1, b"[]\n")
    client = connect(data, app=APP, in_process=mode == "in-process")
    waiting = deque()
    assert client.submit("open_books", BOOKS, key="books").outcome(WAIT_S).committed
    for number in itertools.count():
        key = f"{prefix}-{number}"
        account = POOR if number % 10 == 0 else "13047"
        waiting.append(client.submit("place_order", order(key, account=account), key=key))
        if len(waiting) == IN_FLIGHT:
            outcome = waiting.popleft().outcome(WAIT_S)
            line = json.dumps([outcome.key, outcome.transaction, str(outcome.status)])
            os.write(1, f"{line}\n".encode())


def kill_once(data: str, mode: str, prefix: str, draw: random.Random) -> Reported:
    command = [sys.executable, __file__, "--place", data, mode, prefix]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as program:
        try:
            is_early = mode == "in-process" and draw.random() < 0.2
            count = 1 if is_early else draw.randint(2, 200)
            lines = list(itertools.islice(program.stdout, count))
            time.sleep(draw.random() * (0.3 if is_early else 0.02))
            assert program.poll() is None, "the program has ended by itself"
            if mode == "ray":
                owner = place_at(data).running().owner
                send_signal(owner, signal.SIGKILL)
                assert wait_for_exit(owner, WAIT_S)
        finally:
            send_signal(program, signal.SIGKILL)
        lines += program.stdout
    return {key: rest for key, *rest in filter(None, map(json.loads, lines))}


def lost_outcomes(client: Client, reported: Reported) -> list[str]:
    lost = []
    handles = []
    for number, (key, expected) in enumerate(reported.items()):
        if not handles:
            keys = itertools.islice(reported, number, number + LOOKUPS_AT_ONCE)
            handles = [client.lookup(key=one) for one in keys]
        try:
            outcome = handles.pop(0).outcome(WAIT_S)
        except DefiniteError:
            lost.append(key)
        else:
            lost += [] if [outcome.transaction, str(outcome.status)] == expected else [key]
    return lost


def run(data: str, modes: list[str], kills: int, seed: int) -> dict[str, object]:
    draw = random.Random(seed)
    reported = Reported()
    try:
        for number, mode in zip(range(kills), itertools.cycle(modes)):
            reported |= kill_once(data, mode, f"{seed}-{number}", draw)
            sys.stderr.write(f"kill {number + 1} ({mode}): {len(reported)} outcomes\n")
    finally:
        # This start also removes the processes that a killed supervisor has left.
        with connect(data, app=APP, in_process=True) as client:
            lost = lost_outcomes(client, reported)
            wait_until_finished(place_at(data), WAIT_S)
    report = audit(Path(data), client.deployment.app)
    return {
        "ok": bool(reported) and not lost and report.ok and not report.open,
        "outcomes": len(reported),
        "lost": lost,
        "audit": report.to_json(),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--modes", nargs="+", default=["in-process", "ray"])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--place", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.place:
        place_orders(*options.place)
    with tempfile.TemporaryDirectory(prefix="raytx-kills-") as data:
        result = run(data, options.modes, options.kills, options.seed)
    sys.stdout.write(f"{json.dumps(result)}\n")
    sys.exit(not result["ok"])


if __name__ == "__main__":
    main()
