"""What counts as a secret, and what is ordinary text."""

import pytest
from pydantic import SecretStr

from raytx.orchestrator.transaction_log.positions import FeedPosition
from raytx.values.redaction import as_written, redact, redact_declared


@pytest.mark.parametrize("sequence", [0, 39, 10**12])
@pytest.mark.parametrize("branch", ["0", "29fc9c111a2bc5060290", "1234567890123456"])
def test_a_feed_position_is_not_a_card_number(sequence: int, branch: str) -> None:
    text = f"lost the commits after {FeedPosition(sequence, branch)}"
    assert redact(f"{text}, card 4242424242424242-1") == f"{text}, card [redacted]-1"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("for url 'https://ann:plum@pay.example/a'", "for url 'https://ann:*@pay.example/a'"),
        ("redis://:plum@cache:6379/0", "redis://:*@cache:6379/0"),
        ("amqp://ann:p@lu:m@broker/x?to=a@b", "amqp://ann:*@broker/x?to=a@b"),
        ("postgresql://ann:pl/um+@db/shop", "postgresql://ann:*@db/shop"),
        ("smtp://ann@shop.example:plum@mail", "smtp://ann@shop.example:*@mail"),
        ("https://x-access-token:plum@git.example/a", "https://x-access-token:*@git.example/a"),
        ("https://ann:12#pl?um@a/,https://bob:plum@b/", "https://ann:*@a/,https://bob:*@b/"),
        (f"mysql://ann:{'plum%2F' * 300}@db", "mysql://ann:*@db"),
        ("password=pl,um;x)y;user=ann", "password=*;user=ann"),
        ("https://plum:@pay.example", "https://*@pay.example"),
        ("https://0a1b2c3d4e5f6a7b8c9d0e@errors.example/1", "https://*@errors.example/1"),
        ("https://maps.example/?apiKey=plum", "https://maps.example/?apiKey=*"),
        ('{"clientSecret": "pl\\"um", "n": 1}', '{"clientSecret": *, "n": 1}'),
        ('"{\\"password\\": \\"pl um\\"}"', '"{\\"password\\": *}"'),
        ("Card(cvc='123', secret_key=b'pl um')", "Card(cvc=*, secret_key=*)"),
        ("password='the text was cut of", "password=*"),
        ("X-Api-Key: plum", "X-Api-Key: *"),
        ("PGPASSWORD=plum psql", "PGPASSWORD=* psql"),
        ("Authorization: Token plum", "Authorization: *"),
        ("Authorization: Bearer plum", "Authorization: *"),
        ("sent Bearer plum4711", "sent Bearer *"),
        ("sent Basic YW5uOnBsdW0=", "sent Basic *"),
        ("no such key sk_live_plumOrchard7", "no such key *"),
        ("-----BEGIN RSA PRIVATE KEY-----\nplum\n-----END RSA PRIVATE KEY----- is", "* is"),
        ("card4242424242424242", "card*"),
        ("in 2027 4242 4242 4242 4242 123", "in 2027 * 123"),
        ("3782-822463-10005, 6205 5000 0000 0000 004.", "*, *."),
        ("2223003122003222 and 30569309025904", "* and *"),
    ],
)
def test_a_secret_in_a_text_is_hidden(text: str, shown: str) -> None:
    assert redact(text) == shown.replace("*", "[redacted]")
    assert redact(redact(text)) == redact(text)


@pytest.mark.parametrize(
    "text",
    [
        "Basic plan: article 4006381333931 is sold out",
        "basic authentication failed for the bearer bonds. Basic Plus2",
        "order-1767554000123",
        "parcel 9400111899223197428497, 4242424242424241 and 1234567812345670",
        "0.4242424242424242",
        "01a29e914242424242424242f0000001",
        "postgresql://ann@db:5432/shop http://[::1]:80/a@b http://shop:8080/u/ann@shop.example",
        "postgresql://ann:***@db/shop must be mysql://USER:PASSWORD@HOST",
        "japan: 3, tokens=2, monkey=1, card_authorization=a1, idempotency_key=k",
    ],
)
def test_ordinary_text_is_kept(text: str) -> None:
    assert redact(text) == text


@pytest.mark.parametrize(
    "name",
    [
        *("apiKey", "APIKey", "x-api-key", "accessToken", "cvc", "CVV2", "card_cvc", "secret_key"),
        *("privateKey", "password1", "newPassword", "password_confirmation", "cardNumber"),
        *("AWS_SECRET_ACCESS_KEY", "passphrase", "pan"),
    ],
)
def test_a_secret_name_is_found_in_any_spelling(name: str) -> None:
    assert redact({name: 123}) == redact_declared({name: 123}) == {name: "[redacted]"}


def test_nothing_is_guessed_in_a_key_or_in_a_value_for_a_program() -> None:
    card = "4242424242424242"
    value = {card: [card, int(card), "tok_1", "password=x\x1b"], "key": "k", "max_tokens": 3}
    assert redact_declared(value | {"a": SecretStr("x")}) == value | {"a": "[redacted]"}
    assert as_written({"order": f"{card}\x1b"}) == {"order": f"{card}\\x1b"}
    assert redact([int(card), 1767554000123000]) == ["[redacted]", 1767554000123000]
