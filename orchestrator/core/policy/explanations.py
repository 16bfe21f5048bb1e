"""The messages that explain why a step has failed or is late. Nothing here decides anything."""

from raytx.limits import ECHO_CHARS_MAX, clipped
from raytx.orchestrator.core.policy.facts import StepFacts
from raytx.wire.ids import is_id
from raytx.wire.messages import A_CONNECTION, A_ROW, A_WORKER, LockWait


def describe_unavailable(step: StepFacts) -> str:
    if not step.error_code:
        return f"{step.service} did not answer step {step.name!r} after {step.tries} attempts"
    where = f"step {step.name!r} failed at {step.service}"
    return f"{where}, attempts: {step.tries}; {describe_last_error(step)}"


def describe_last_error(step: StepFacts) -> str:
    return f"last: {step.error_code}: {step.error_message}"


def describe_step_wait(step: StepFacts) -> str:
    text = f"step {step.name!r} waited for {step.service}"
    if step.lock_wait is not None:
        return f"{text}: {describe_wait(step.lock_wait)}"
    if step.awaits_permit:
        return f"{text}, whose provider has a rate limit: allow more time, or submit less at once"
    if step.outside_calls and step.is_delay_simulated:
        return f"{text}, whose simulated faults delayed it"
    if step.outside_calls and not step.is_subflow:
        return (
            f"{text}, which was waiting for an external system (calls: {step.outside_calls}); "
            "if a call hangs, set a shorter `call_ms_max`, so that it is repeated in time"
        )
    return f"{text}: {step.wait_reason}" if step.wait_reason else text


def describe_wait(lock: LockWait) -> str:
    if lock.key is None:
        return f"its vote rests on transaction {lock.holder}, which is not decided yet"
    if lock.key == A_CONNECTION:
        return f"all of the service's connections are in use, one by transaction {lock.holder}"
    if lock.key == A_WORKER:
        return (
            f"the web app has no free worker, and transaction {lock.holder} occupies one: add "
            "workers or threads, or lower connections_max"
        )
    if lock.key == A_ROW:
        holder = f"transaction {lock.holder}" if is_id(lock.holder) else lock.holder
        return f"a row or table is locked by {holder}"
    return f"{describe_key(lock.key)} is locked by transaction {lock.holder}"


def describe_key(key: str) -> str:
    return f"key {clipped(key, ECHO_CHARS_MAX)!r}"
