"""The log records of a flow that starts other transactions."""

from pydantic import SecretStr

from raytx.definitions.definition import encode_plain
from raytx.wire.records import Begun, Decided, Decision, FlowEnd, LoggedStep, Signalled, encode
from raytx.wire.sends import StartStep
from raytx.wire.step_names import OWN_SERVICE
from unit.console.site import BEGAN_MS, HOSTILE, transaction_id

PARENT, CHILD, RECEIVER = map(transaction_id, range(3))
INPUT = encode_plain({"order_id": "next", "card": SecretStr("canary")})
LATER_MS = BEGAN_MS + 10**12


def flow(txn: str, key: str, **fields) -> Begun:
    return Begun(
        txn,
        key,
        b"f",
        "checkout",
        version=1,
        input=INPUT,
        began_ms=BEGAN_MS,
        deadline_ms=LATER_MS,
        duration_ms=1,
        is_flow=True,
        **fields,
    )


def parent_records(key: str = HOSTILE) -> list:
    request = encode(StartStep(key, "checkout", INPUT, LATER_MS))
    end = FlowEnd(performs=[LoggedStep("start", OWN_SERVICE, "start", request=request)])
    return [
        flow(PARENT, "parent"),
        Signalled(PARENT, "approval", item="", body=encode_plain({}), sender="", at_ms=BEGAN_MS),
        Decided(PARENT, Decision.COMMIT, BEGAN_MS, commits=[], flow=end),
    ]
