"""A shard repeats a decision whose acknowledgement is late. The server must see no error."""

import pytest

from databases.banks import transfer
from polling import until
from raytx.actors.runtime.databases.postgres.connection import DatabaseConnection
from raytx.actors.runtime.databases.protocol.core import DatabaseCore

pytestmark = pytest.mark.gate_on_postgres


def test_a_repeated_commit_is_answered_from_its_receipt(rig, monkeypatch):
    def acknowledge_and_repeat(core, work, **result):
        acknowledge(core, work, **result)
        answers.append((core, result["is_missing"]))
        if answers.count((core, False)) == 1:
            core.handle(work)

    def noted_finish(*arguments, **options):
        existed.append(finish(*arguments, **options))
        return existed[-1]

    acknowledge = DatabaseCore._acknowledge
    finish = DatabaseConnection.finish
    answers = []
    existed = []
    monkeypatch.setattr(DatabaseCore, "_acknowledge", acknowledge_and_repeat)
    monkeypatch.setattr(DatabaseConnection, "finish", noted_finish)
    assert rig.run(transfer, 30).committed
    until(lambda: len(answers) >= 4)
    assert not any(is_missing for _, is_missing in answers)
    assert existed == [True, True]
    assert rig.balances() == [70, 130]
