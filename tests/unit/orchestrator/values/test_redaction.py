"""Which runs of digits count as card numbers."""

import pytest

from raytx.orchestrator.transaction_log.positions import FeedPosition
from raytx.orchestrator.values.redaction import redact


@pytest.mark.parametrize("sequence", [0, 39, 10**12])
@pytest.mark.parametrize("branch", ["0", "29fc9c111a2bc5060290", "1234567890123456"])
def test_a_feed_position_is_not_a_card_number(sequence: int, branch: str) -> None:
    text = f"lost the commits after {FeedPosition(sequence, branch)}"
    assert redact(f"{text}, card 4242424242424242-1") == f"{text}, card [redacted]-1"
