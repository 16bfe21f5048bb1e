"""The coordinator's answers to callers when the log's disk is full."""

from __future__ import annotations

from raytx.definitions.definition import encode_plain
from raytx.orchestrator.core.effects import ReplyTo
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import OutcomeStatus, SubmitRequest
from unit.orchestrator.core.bare_coordinator import core_of, submit

FULL = AppendResult(AppendStatus.FULL)
OTHER = ReplyTo("other", 2)


def test_a_submit_is_refused_at_once_and_its_key_is_free_again() -> None:
    core = core_of()
    (record,) = submit(core).records
    core.submit(
        [
            (
                OTHER,
                SubmitRequest(
                    number=2, key="k", flow="sample", input=encode_plain({}), duration_ms=0
                ),
            )
        ],
        1_000,
    )
    effects = core.appended([(record, FULL)], 1_001)
    told = {caller: (outcome.status, outcome.code) for caller, outcome in effects.outcomes}
    assert told == {
        ReplyTo("client", 1): (OutcomeStatus.REJECTED, "E_DISK_FULL"),
        OTHER: (OutcomeStatus.RETRY, "E_NOT_READY"),
    }
    assert not effects.commands
    assert core.open_count == 0
    (again,) = submit(core).records
    effects = core.appended([(again, AppendResult(AppendStatus.STORED))], 1_002)
    assert effects.commands


def test_a_cancel_of_an_unknown_key_is_refused_too() -> None:
    core = core_of()
    (record,) = core.cancel(OTHER, "k", "", 1_000).records
    effects = core.appended([(record, FULL)], 1_001)
    assert [(caller, outcome.code) for caller, outcome in effects.outcomes] == [
        (OTHER, "E_DISK_FULL")
    ]
