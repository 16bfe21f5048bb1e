import pytest

from raytx.actors.runtime.databases.web import envelope as wire
from raytx.actors.runtime.databases.web.outcomes import failure_of_error, failure_of_reply

LOCK_MS = 2_000
LOCK_NOT_AVAILABLE = "55P03"
SERIALIZATION_FAILURE = "40001"


def cause_of(outcome, statuses=(), sqlstate="", **facts):
    responses = [wire.WebResponse(status) for status in statuses]
    failure = failure_of(wire.WebReply(wire.WebOutcome(outcome), "", sqlstate, responses), **facts)
    return failure and failure.cause.name


def failure_of(reply, *, is_prepared=False, waited_ms=0):
    prepare = wire.Prepare(name="", role="", schema="", receipt=("",) * 5)
    request = wire.WebRequest("POST", "/")
    envelope = wire.WebEnvelope(
        claim=1,
        session="",
        lock_timeout_ms=LOCK_MS,
        timeout_ms=10_000,
        prepare=prepare,
        requests=[request] * 2,
    )
    return failure_of_reply(envelope, reply, is_prepared=is_prepared, waited_ms=waited_ms)


@pytest.mark.parametrize(
    ("text", "setting"),
    [
        ("maximum number of prepared transactions reached", "max_prepared_transactions"),
        ("out of shared memory", "max_pred_locks_per_transaction"),
    ],
)
def test_a_lack_of_memory_names_the_setting_to_raise(text, setting):
    failure = failure_of(wire.WebReply(wire.WebOutcome.CONFLICT, text, "53200", []))
    assert f"raise PostgreSQL's {setting}" in failure.message


@pytest.mark.parametrize(
    ("outcome", "statuses", "cause"),
    [
        ("prepared", (200, 201), None),
        ("rolled_back", (200, 409), None),
        ("rolled_back", (500,), None),
        ("rolled_back", (200, 200), "LOST"),
        ("rolled_back", (200,), "LOST"),
        ("rolled_back", (), "LOST"),
        ("prepared", (200,), "LOST"),
        ("prepared", (200, 409), "LOST"),
        ("error", (), "LOST"),
        ("refused", (), "MISFIT"),
        ("unclaimed", (), "RAISED"),
    ],
)
def test_a_handler_gets_only_responses_that_fit_the_outcome(outcome, statuses, cause):
    assert cause_of(outcome, statuses, is_prepared=True) == cause


def test_only_a_real_wait_for_a_free_name_is_repeated_in_the_same_execution():
    assert cause_of("conflict", (), LOCK_NOT_AVAILABLE, waited_ms=LOCK_MS) == "LOCKED"
    assert (
        cause_of("conflict", (), LOCK_NOT_AVAILABLE, waited_ms=LOCK_MS, is_prepared=True)
        == "CONFLICT"
    )
    assert cause_of("conflict", (), LOCK_NOT_AVAILABLE) == "CONFLICT"
    assert cause_of("conflict", (), SERIALIZATION_FAILURE) == "STALE"


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (wire.CannotConnectError(""), "RAISED"),
        (wire.WrongSecretError("", 401), "RAISED"),
        (wire.NoMiddlewareError("", 404), "RAISED"),
        (wire.NoMiddlewareError("", 200), "LOST"),
        (wire.NoMiddlewareError("", 504), "LOST"),
        (wire.NoAnswerError(""), "LOST"),
        (wire.RejectedError("", 413), "MISFIT"),
    ],
)
def test_an_envelope_that_may_have_run_is_lost(error, cause):
    assert failure_of_error(error).cause.name == cause
