"""Records that 0.8.0 has stored lack reason codes, which are recovered from their texts."""

import msgspec
import pytest
from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from raytx.errors import ErrorCode
from raytx.orchestrator.core.policy import subflows
from raytx.orchestrator.core.policy.verdicts import RuleName
from raytx.retry import AWAITS_PERMIT, PROVIDER_IS_DOWN
from raytx.shared_policy import tries
from raytx.wire import reasons
from raytx.wire.messages import (
    ChildTerms,
    KeyCount,
    Kind,
    OutcomeMessage,
    OutcomeStatus,
    Reply,
    Status,
    Wire,
)
from raytx.wire.reasons import Reason
from raytx.wire.records import Decided, Decision, Parked, ParkedKind

# Records and messages are arrays, and these fields were their last ones in 0.8.0.
LAST_FIELDS = {
    Decided: (14, "is_resolved"),
    Parked: (7, "deferral"),
    OutcomeMessage: (19, "has_no_caller"),
}
ABORTS = {
    Reason.STEP_TIMEOUT: f"{reasons.TIMED_OUT}step 'pay' was waiting",
    Reason.SIXTH_CALL: f"{reasons.SIXTH_CALL}: step 'pay' failed at cards",
    Reason.ENDED_TRY: subflows.end_try(RuleName.DEADLINE, ErrorCode.TIMEOUT, "late").message,
    Reason.RESOLVED: reasons.RESOLVED,
    Reason.UNKNOWN_KEY: reasons.UNKNOWN_KEY,
    Reason.OTHER: "cancelled on request",
}
PARKINGS = [
    Parked.run_again("t", 1),
    Parked.wait(
        "t", "pay", 1, reason=AWAITS_PERMIT, service="cards", reason_code=Reason.RATE_LIMIT
    ),
    Parked.wait("t", "pay", 1, reason="in review", service="cards"),
    Parked.park(
        "t", "", 1, code="E_SERVICE_ERROR", message="step 'pay' failed at a: no", failed_step="pay"
    ),
    Parked.park(
        "t", "", 1, code="E_FAILOVER", message="retry with --served a@0f; or", confirmation="a@0f"
    ),
]


def without_later_fields(value):
    """Return a value with only the fields of release 0.8.0."""
    kind = type(value)
    place, last = LAST_FIELDS[kind]
    fields = [(field.name, field.type) for field in msgspec.structs.fields(kind)[: place + 1]]
    assert fields[-1][0] == last
    earlier = msgspec.defstruct("Earlier", fields, bases=(Wire,), tag=kind.__struct_config__.tag)
    return decode(encode(decode(encode(value), type=earlier)), type=kind)


def abort(code, message, reason):
    fields = {"keys": KeyCount(1, 1, True), "reason_code": reason}
    return OutcomeMessage(
        number=1,
        transaction="t",
        status=OutcomeStatus.ABORTED,
        results=[],
        code=code,
        message=message,
        **fields,
    )


def error(message, reason):
    attempt = "t", "pay", Kind.PREPARE, 1
    return Reply(*attempt, Status.ERROR, ErrorCode.SERVICE_ERROR, message, reason_code=reason)


@pytest.mark.parametrize(("reason", "message"), ABORTS.items())
def test_a_stored_abort_without_a_code_has_its_reason(reason, message):
    decided = Decided(
        "t", Decision.ABORT, at_ms=1, code=ErrorCode.TIMEOUT, message=message, reason_code=reason
    )
    assert without_later_fields(decided) == replace(decided, reason_code=None)
    passed_on = without_later_fields(abort(decided.code, message, reason))
    assert passed_on.reason_code is None
    assert passed_on.abort_reason == reason


@pytest.mark.parametrize("record", PARKINGS)
def test_a_stored_parking_without_a_code_has_its_facts(record):
    assert without_later_fields(record) == record


@pytest.mark.parametrize(
    ("code", "reason", "sequel"),
    [
        (ErrorCode.TIMEOUT, Reason.STEP_TIMEOUT, tries.Sequel.FAIL_STEP),
        (ErrorCode.TIMEOUT, Reason.ENDED_TRY, tries.Sequel.TRY_AGAIN),
        (ErrorCode.TIMEOUT, Reason.OTHER, tries.Sequel.ABORT_ORDER),
        (ErrorCode.TIMEOUT, "of_a_later_release", tries.Sequel.ABORT_ORDER),
        (ErrorCode.SERVICE_UNAVAILABLE, Reason.SIXTH_CALL, tries.Sequel.ABORT_ORDER),
        (ErrorCode.SERVICE_UNAVAILABLE, Reason.OTHER, tries.Sequel.FAIL_STEP),
    ],
)
def test_the_reason_decides_what_follows_a_try_whatever_the_message_says(code, reason, sequel):
    for message in ABORTS.values():
        end = decode(encode(abort(code, message, reason)), type=OutcomeMessage)
        assert tries.after_do(end, ChildTerms()) is sequel


def test_a_text_that_only_resembles_a_reason_means_nothing():
    assert not error(f"KeyError{PROVIDER_IS_DOWN}", Reason.OTHER).is_passing_error
    fault = Parked.park("t", "", 1, code=ErrorCode.FLOW_FAILED, message=PARKINGS[0].message)
    assert decode(encode(fault), type=Parked).kind is ParkedKind.PARKED
