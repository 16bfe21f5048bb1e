"""Which aborts count as bugs, as outages and as business."""

import pytest

from raytx.orchestrator.admin.abort_kinds import abort_kind

LAST = "step 'pay' failed at cards, attempts: 5; last: E_SERVICE_ERROR: "


@pytest.mark.parametrize(
    ("code", "message", "kind"),
    [
        ("DECLINED", f"{LAST}KeyError: 'a'", "business"),
        ("E_CANCELLED", "", "business"),
        ("E_TOO_LITTLE", "", "business"),
        ("E_FLOW_FAILED", "", "bug"),
        ("E_SERVICE_UNAVAILABLE", f"{LAST}KeyError: 'Timeout' (a.py, line 3, in f)", "bug"),
        ("E_SERVICE_UNAVAILABLE", f"{LAST}AssertionError (a.py, line 3, in f)", "bug"),
        ("E_SERVICE_UNAVAILABLE", f"{LAST}ConnectError: refused (a.py, line 3, in f)", "outage"),
        ("E_SERVICE_UNAVAILABLE", f"{LAST}a simulated transient failure", "outage"),
        ("E_SERVICE_UNAVAILABLE", "cards did not answer step 'pay' after 5 attempts", "outage"),
        ("E_TIMEOUT", "", "outage"),
    ],
)
def test_an_abort_is_classified_by_its_code_and_last_exception(code, message, kind) -> None:
    assert abort_kind(code, message) == kind
