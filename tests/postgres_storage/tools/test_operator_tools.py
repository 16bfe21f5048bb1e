"""The audit, `list` and `show` read flows from PostgreSQL as they do from a directory."""

import json

from msgspec.structs import replace

from postgres_storage.copy_command import copy
from raytx.storage.data_directory import DataDirectory
from raytx.wire.messages import FlowWait
from raytx.wire.records import Staged
from unit.cli.operator_commands import run
from unit.console import market
from unit.console.site import BEGAN_MS, begun, transaction_id, write_log

# More sleepers than the audit loads at once, so that it runs queries while streaming.
SLEEPERS = 70


def test_sleeping_flows_are_reported_identically_on_both_engines(tmp_path, postgres_url):
    directory = DataDirectory(tmp_path / "data")
    wait = FlowWait("approval", item="", since_ms=BEGAN_MS, until_ms=2 * BEGAN_MS)
    records = [replace(begun(number, "checkout"), is_flow=True) for number in range(SLEEPERS)]
    records += [
        Staged(one.transaction, number=0, at_ms=BEGAN_MS, answers=[], steps=[], wait=wait)
        for one in records
    ]
    write_log(directory, records, services=market.app.by_service)
    code, text = copy(directory.path, postgres_url, "--app", market.PATH)
    assert code == 0, text
    assert json.loads(text)["after"]["sleeping"] == SLEEPERS
    for command in (["list", "--sleeping"], ["show", transaction_id(3), "--app", market.PATH]):
        here, there = (
            run(*command, "--json", "--data", data) for data in (directory.path, postgres_url)
        )
        assert '"event": "approval"' in there.stdout, there.output
        assert here.stdout == there.stdout
