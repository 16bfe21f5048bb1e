from __future__ import annotations

import pytest

from raytx.errors import DefiniteError
from raytx.rpc.http_connections import Signer


def test_the_signature_matches_the_reference_libraries():
    # The example in the tests of the Standard Webhooks libraries
    headers = Signer("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").headers(
        "msg_p5jXN8AQM9LWM0D4loKWxJek", 1614265330, b'{"test": 2432232314}'
    )
    assert headers == {
        "webhook-id": "msg_p5jXN8AQM9LWM0D4loKWxJek",
        "webhook-timestamp": "1614265330",
        "webhook-signature": "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=",
    }


@pytest.mark.parametrize("secret", ["", "whsec_", "whsec_c2hvcnQ=", "correct horse battery staple"])
def test_an_invalid_secret_is_refused_without_being_shown(secret):
    with pytest.raises(DefiniteError, match=r"E_CONFIG.*openssl rand") as refused:
        Signer(secret)
    assert not secret.removeprefix("whsec_") or secret not in str(refused.value)
