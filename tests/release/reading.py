"""Finds and unpacks the samples of stored data, and reads them with raytx's commands."""

from __future__ import annotations

import json
import lzma
import tarfile
from copy import deepcopy
from pathlib import Path
from typing import Any

from typer.testing import CliRunner

from polling import until
from raytx.cli.main import cli
from release.folders import FOLDERS
import sys
import two_banks

DIRECTORIES = {
    "shop_finished": 1,
    "shop_killed": 1,
    "bank": 1,
    "library": 1,
    "hotel": 2,
}  # stored ones, with their data format
OF_BC56C65 = ("agency", "sql_agency")  # a directory of format 2 and a dump of format 3
OF_2762885 = ("gallery", "sql_gallery")  # a directory of format 4 and a dump of format 5
OF_9EE530C = ("club", "sql_club")  # a directory of format 8 and a dump of format 9
OF_315714B = ("campsite", "sql_campsite")  # a directory of format 12 and a dump of format 13
OF_2847C9D = ("cinema", "sql_cinema")  # a directory of format 16 and a dump of format 17
OF_F4E22ED = ("festival", "sql_festival")  # a directory of format 18 and a dump of format 19
OF_24EC799 = ("arena", "sql_arena")  # a directory of format 20 and a dump of format 21
OF_417DB3C4 = ("stadium", "sql_stadium")  # a directory of format 22 and a dump of format 23
OF_ED59CC13 = ("laundry", "sql_laundry")  # a directory of format 24 and a dump of format 25
OF_407B5B58 = ("courier", "sql_courier")  # the same formats
OF_A4D8FBCA = ("garage", "sql_garage")  # a directory of format 26 and a dump of format 27
OF_7271C9D7 = ("nursery", "sql_nursery")  # the same formats
OF_A74F8558 = ("florist", "sql_florist")  # a directory of format 24 and a dump of format 25
OF_1A25C19D = ("shop", "flow_shop", "isolated_shop", "isolated_flow_shop", "provider_shop")
OF_82A44FF52 = ("early_hangar", "sql_early_hangar")  # formats 30 and 31
WEBHOOK_SECRET = "whsec_" + "A" * 32
AUDITED = ("ok", "violations", "committed", "aborted", "open", "parked", "by_saga", "totals")


def raytx(data: Path, *arguments: str, expect: int = 0) -> Any:
    """The answer of a command as plain data."""
    done = CliRunner().invoke(cli, [*arguments, "--data", str(data), "--json"])
    assert done.exit_code == expect, (
        f"{arguments}: {done.exit_code}: {done.stdout} {done.stderr} {done.exception!r}"
    )
    return json.loads(done.stdout)


def contents(data: Path, *, every: bool = False) -> dict[str, Any]:
    """Totals of the audit, every transaction, all about one of each kind (or about `every` one), and what operators did."""
    audit = raytx(data, "audit")
    rows = raytx(data, "list", "--limit", "10000")["transactions"]
    kinds = {
        (row["saga"], row["version"], row["state"], row["code"], row["parked"]): row["transaction"]
        for row in rows
    }
    shown = [row["transaction"] for row in rows] if every else kinds.values()
    return {
        "audit": {name: audit[name] for name in AUDITED},
        "transactions": rows,
        "shown": [raytx(data, "show", transaction) for transaction in shown],
        "acts": raytx(data, "acts")["acts"],
    }


def corrected(found: dict) -> dict:
    """Apply later corrections to what `raytx show` printed. Everything else must be unchanged.

    An SQL step was given the times of the transaction's decision and end, and the wait before a start was called a timer.
    The collector's call, which never had a result, was called prepared.
    """
    found = deepcopy(found)
    for shown in found["shown"]:
        for step in shown["steps"]:
            if step["service"] == "till" and (step["prepared_ms"], step["finished_ms"]) == (
                shown["decided_ms"],
                shown["ended_ms"],
            ):
                step.update(prepared_ms=0, finished_ms=0)
            if (step["service"], step["state"], step["result"]) == (
                "collector",
                "ROLLED_BACK",
                None,
            ):
                asked, undone = (
                    one
                    for one in shown["events"]
                    if one["source"] == "collector" and one["step"] == step["step"]
                )
                asked["what"] = "charge: ASKED"
                undone["what"] = "charge: ROLLED_BACK (without a result)"
        if shown["start_ms"]:
            for before, now in (
                ("stage 0: wait for a timer", "queued"),
                ("woken without an event", "left the queue"),
            ):
                next((event for event in shown["events"] if event["what"] == before), {})[
                    "what"
                ] = now
    return found


def changes(data: Path, app: str, *arguments: str) -> list[dict[str, Any]]:
    """The change feed, which exists since release 0.2.0."""
    done = CliRunner().invoke(cli, ["changes", "--data", str(data), "--app", app, *arguments])
    assert done.exit_code == 0, f"{done.stderr} {done.exception!r}"
    return [json.loads(line) for line in done.stdout.splitlines()]


def wait_until_ended(data: Path, *, parked_too: bool = False) -> None:
    """Until nothing is open but what waits for an operator; the end of a transaction is told to nobody."""
    until(
        lambda: [
            row
            for row in raytx(data, "list", "--state", "open")["transactions"]
            if parked_too or not row["parked"]
        ],
        [],
    )


def folder(name: str) -> Path:
    """Where a stored data directory is kept."""
    formats = {
        one: f"format_{number}"
        for one, number in (
            DIRECTORIES
            | {
                "theatre": 4,
                "ferry": 6,
                "choir": 8,
                "regatta": 10,
                "orchard": 12,
                "magazine": 14,
                "outfitter": 16,
                "invoicing": 18,
                "declared_invoicing": 20,
                "swapping": 22,
                "dispensary": 24,
                "cafeteria": 24,
                "bakery": 26,
                "dairy": 28,
                "caterer": 30,
                "hangar": 32,
                "sql_hangar": 33,
            }
        ).items()
    }
    commits = (
        dict.fromkeys(OF_BC56C65, "bc56c65")
        | dict.fromkeys(OF_2762885, "2762885")
        | dict.fromkeys(OF_9EE530C, "9ee530c")
    )
    commits |= dict.fromkeys((*OF_315714B, "kiosk"), "315714b") | dict.fromkeys(
        (*OF_2847C9D, "stranded"), "2847c9d"
    )
    commits |= (
        dict.fromkeys(OF_F4E22ED, "f4e22ed")
        | dict.fromkeys(OF_24EC799, "24ec799")
        | dict.fromkeys(OF_417DB3C4, "417db3c4")
    )
    commits |= dict.fromkeys(OF_ED59CC13, "ed59cc13") | dict.fromkeys(OF_407B5B58, "407b5b58")
    commits |= dict.fromkeys(OF_A4D8FBCA, "a4d8fbca") | dict.fromkeys(OF_7271C9D7, "7271c9d7")
    commits |= dict.fromkeys(OF_A74F8558, "a74f8558") | dict.fromkeys(OF_1A25C19D, "1a25c19d")
    commits |= dict.fromkeys(OF_82A44FF52, "82a44ff52")
    return FOLDERS[commits[name]] if name in commits else Path(__file__).parent / formats[name]


def unpack(name: str, to: Path) -> Path:
    """A stored data directory as its deployment left it; returns its path."""
    # That sample's app has left the package, so supply it under the name that the data has.
    sys.modules["actors.bank"] = two_banks
    with tarfile.open(folder(name) / f"{name}.tar.xz") as packed:
        packed.extractall(to)
    return to / name


def expected(name: str) -> dict[str, Any]:
    """What the version that wrote it read there: `found` before anything ran, `ended` once all that was open had ended."""
    return json.loads(lzma.decompress((folder(name) / f"{name}.json.xz").read_bytes()))
