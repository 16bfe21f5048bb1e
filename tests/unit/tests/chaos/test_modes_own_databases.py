import pytest

from chaos.modes.own_databases import compare_appends
from raytx.checkers.list_append import FLOW, app
from raytx.wire.records import Begun, Decided, Decision


def records():
    flow = app.flow_named(FLOW)
    for value, decision in enumerate((Decision.COMMIT, Decision.ABORT)):
        given = {"operations": [{"round": 0, "service": "left", "key": "a", "value": value}]}
        yield Begun(
            str(value),
            key="",
            fingerprint=b"",
            flow=FLOW,
            version=1,
            input=flow.encode_input(flow.validate_input(given)),
            began_ms=0,
            deadline_ms=0,
            duration_ms=0,
        )
        yield Decided(str(value), decision, 0)


def test_the_committed_appends_pass():
    assert list(compare_appends(records(), ["a 0"])) == []


@pytest.mark.parametrize(
    ("found", "words"),
    [([], "missing"), (["a 0", "a 0"], "no commit"), (["a 0", "a 1"], "no commit")],
)
def test_a_lost_repeated_or_aborted_append_is_found(found, words):
    (problem,) = compare_appends(records(), found)
    assert words in problem
