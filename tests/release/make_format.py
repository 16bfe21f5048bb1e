"""Makes the stored data directories of one data format anew, with the commit whose data they are.

From the folder `tests` of this repository, with a Python that has that commit installed (docs/how-to/upgrade.md, "Upgrade raytx"):

    PYTHONPATH=. python -m release.make_format 1

Each directory is written by a process of its own, which either closes its deployment or kills it, itself included, while
transactions are open. What is packed is what raytx needs to go on, without what names the machine.
"""

from __future__ import annotations

import json
import lzma
import os
import signal
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from actors.samples import OPENING, sample_order, sample_return
from orchestrator.deployment import DataDirectory
from orchestrator.operate.acts import Operator

from actors.bank import sample_transfer
from orchestrator import Client, Settings, connect
from polling import WAIT_S
from release.reading import DIRECTORIES, contents, folder, raytx, unpack, wait_until_ended
from signals import send_signal

# The commits that have written the formats keep this function in different modules.
for module in ("raytx.deploy.processes.leftovers", "raytx.orchestrator.deploy.leftovers", "orchestrator.processes"):
    with suppress(ModuleNotFoundError):
        remove_head = import_module(module).remove_head
        break

KEPT_MS = 200 * 365 * 24 * 3_600_000  # else what ended would be purged after a week
DEADLINE_MS = 5_000  # of what is open when its deployment is killed: over when it is opened again
LEFT_OUT = (".ballast", ".lock", "-shm", "/lock", "/ray.token", "/logs", "/code", "/prometheus.json")
NOBODY = {"boot": "00000000-0000-0000-0000-000000000000", "namespace": "pid:[1]", "pid": 1, "started": 1}
APPS = {
    "shop_finished": "actors.orders:app", "shop_killed": "actors.orders:app", "bank": "actors.bank:app",
    "library": "release.lending:app_of_version_1", "hotel": "release.hotel:app_of_silent_bank"}
ENDED_BY = {"hotel": "release.hotel:app"}  # else the app that wrote it


def place(client: Client, saga: str, inputs: list[Any], name: str) -> None:
    handles = [client.submit(saga, one, key=f"{name}-{number}") for number, one in enumerate(inputs)]
    for handle in handles:
        handle.outcome(WAIT_S)


def open_shop(client: Client) -> None:
    for number, (saga, data) in enumerate(OPENING):
        place(client, saga, [data], f"opening-{number}")


def shop_finished(client: Client) -> None:
    open_shop(client)
    place(client, "place_order", [sample_order(number) for number in range(48)], "order")
    place(client, "return_items", [sample_return(number) for number in range(6)], "return")
    client.cancel(key="order-never-placed").outcome(WAIT_S)
    operator = Operator(client)
    operator.pause(service="shipping", who="ann", reason="strike of the drivers")
    operator.resume(service="shipping", who="ann", reason="it is over")
    operator.pause(saga="return_items", who="bob", reason="stocktaking")


def shop_killed(client: Client) -> None:
    """Orders in flight until enough outcomes were told, whose callers remember them."""
    open_shop(client)
    room, enough = threading.Semaphore(48), threading.Event()
    told = Path(f"{client.deployment.data_dir}.told").open("w", encoding="utf-8")  # noqa: SIM115 - open until it is killed

    def remember(handle: Any) -> None:
        outcome = handle.outcome(0)
        told.write(json.dumps([handle.key, outcome.transaction, str(outcome.status)]) + "\n")
        told.flush()
        room.release()
        if handle.key == "order-150":
            enough.set()

    number = 0
    while not enough.is_set():
        room.acquire()
        order = client.submit("place_order", sample_order(number), key=f"order-{number}", deadline_ms=DEADLINE_MS)
        order.add_done_callback(remember)
        number += 1


def bank(client: Client) -> None:
    for number, (saga, data) in enumerate(client.deployment.app.opening):
        place(client, saga, [data], f"opening-{number}")
    place(client, "transfer", [sample_transfer(number) for number in range(48)], "transfer")


def library(client: Client) -> None:
    """Loans of version 1: ended, refused, one whose slip cannot be printed, one that waits for an answer from outside."""
    place(client, "stock", [
        {"title": "Emma", "count": 30}, {"title": "Ulysses", "count": 2, "condition": "worn"}], "stock")
    place(client, "lend", [
        {"number": f"loan-{number}", "reader": reader, "titles": titles} for number, (reader, titles) in enumerate([
            ("ann", ["Emma"]), ("bob", ["Emma", "Ulysses"]), ("ann", ["Ulysses", "Emma"]), ("cleo", ["Ulysses"]),
            ("dan", ["Middlemarch"]), ("no-printer", ["Emma"])])], "loan")
    client.submit(
        "lend", {"number": "loan-silent", "reader": "silent", "titles": ["Emma"]}, key="silent", deadline_ms=DEADLINE_MS)
    while not raytx(client.deployment.data_dir, "list", "--state", "preparing")["transactions"]:
        time.sleep(0.05)


def hotel(client: Client) -> None:
    """Rooms with every type of value, and a call to a bank that is under way."""
    place(client, "furnish", [{"number": str(number)} for number in range(3)], "room")
    client.submit("book", {"guest": "ann", "room": "2"}, key="stay", deadline_ms=DEADLINE_MS)
    while not is_asked(client.deployment.data_dir):
        time.sleep(0.05)


def is_asked(data: Path) -> bool:
    """Whether it is durable that a call has left."""
    open_ones = raytx(data, "list", "--state", "open")["transactions"]
    shown = [raytx(data, "show", row["transaction"]) for row in open_ones]
    return any(step["state"] == "ASKED" for one in shown for step in one["steps"])


WRITERS: dict[str, Callable[[Client], None]] = {
    "shop_finished": shop_finished, "shop_killed": shop_killed, "bank": bank, "library": library, "hotel": hotel}
KILLED = ("shop_killed", "library", "hotel")


def write(name: str, data: Path) -> None:
    """In a process of its own."""
    client = connect(data, app=APPS[name], settings=Settings(shards=2 if name == "shop_killed" else 1, retention_ms=KEPT_MS))
    if name not in KILLED:
        with client:
            WRITERS[name](client)
        return
    WRITERS[name](client)
    record = DataDirectory(data).record()
    assert record is not None
    for process in (record.owner, *record.processes):  # the owner first: it would write down that it has stopped
        if process.pid != os.getpid():
            with suppress(ProcessLookupError):  # it ended with another one that was killed before it
                send_signal(process.pid, signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


def pack(name: str, data: Path) -> None:
    """Without the machine: a directory that was copied from another one."""
    path = data / "deployment.json"
    record = json.loads(path.read_text())
    remove_head(Path(record["temp_dir"]))
    record |= {
        "owner": NOBODY, "processes": [NOBODY for _ in record["processes"]], "app_path": ["/srv/apps"],
        "token_path": "/srv/data/ray.token", "address": record["address"] and "192.0.2.2:6379",
        "temp_dir": record["temp_dir"] and "/tmp/raytx-before"}
    if record.get("gateway"):  # the first release has none
        record["gateway"] |= {"incarnation": "before", "path": "\0raytx-before", "token": ""}
        record["servers"] = dict.fromkeys(record["servers"], 1)
    if "code" in record:  # the copy of the app's code names this machine's folders
        record |= {"code": "", "host": "before"}
    path.write_text(json.dumps(record, indent=2))

    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.uid = member.gid = 0
        member.uname = member.gname = ""
        return None if member.name.endswith(LEFT_OUT) else member

    with tarfile.open(folder(name) / f"{name}.tar.xz", "w:xz", preset=9) as packed:
        packed.add(data, name, filter=anonymous)


def expect(name: str, told: list[Any]) -> None:
    """Store what this version reads in the packed directory, and what it makes of it."""
    with tempfile.TemporaryDirectory() as scratch:
        data = unpack(name, Path(scratch))
        found = contents(data)
        with connect(data, app=ENDED_BY.get(name)):
            wait_until_ended(data)
        values = {"app": APPS[name], "told": told, "found": found, "ended": contents(data)}
        (folder(name) / f"{name}.json.xz").write_bytes(lzma.compress(json.dumps(values).encode(), preset=9))


def make(name: str) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        data = Path(scratch) / name
        written = subprocess.run([sys.executable, __file__, name, str(data)], check=False)
        assert written.returncode == (-signal.SIGKILL if name in KILLED else 0), written
        remembered = Path(f"{data}.told")
        told = [json.loads(line) for line in remembered.read_text().splitlines()] if remembered.exists() else []
        pack(name, data)
        time.sleep(DEADLINE_MS / 1000)  # so that this version ends them as every later version must
        expect(name, told)


if __name__ == "__main__":
    if len(sys.argv) > 2:
        write(sys.argv[1], Path(sys.argv[2]))
    else:
        for one in [name for name, number in DIRECTORIES.items() if str(number) == sys.argv[1]]:
            folder(one).mkdir(exist_ok=True)
            make(one)
