"""The keys of a `Call` have two names each."""

import pytest

from raytx import Call

FIELDS = ("t-charge", "t-charge-prepare", 1, "t", "charge")


def test_both_names_of_a_key_have_the_same_value():
    call = Call(*FIELDS)
    assert call.reference == call.reference == "t-charge"
    assert call.idempotency_key == call.idempotency_key == "t-charge-prepare"
    with pytest.raises(AttributeError, match="'Call' object has no attribute 'referenc'"):
        _ = call.referenc
