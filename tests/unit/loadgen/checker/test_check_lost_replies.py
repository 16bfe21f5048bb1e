"""The checker recomputes which replies a service's simulated failures have dropped."""

import pytest

from raytx.definitions.settings import FaultSettings
from raytx.loadgen.checker.check import count_lost
from raytx.wire.messages import Kind

# With these settings, this transaction loses the reply to its payment's commit.
UNLUCKY = "01a2bfc4177c22000000010000000608"
SETTINGS = FaultSettings(seed=1, lose_reply=0.002)


@pytest.mark.parametrize(
    ("step", "kind", "lost"),
    [("authorize", Kind.COMMIT, 1), ("authorize", Kind.PREPARE, 0), ("ship", Kind.COMMIT, 0)],
)
def test_only_the_drawn_message_loses_a_reply(step, kind, lost):
    assert count_lost(SETTINGS, UNLUCKY, step, kind) == lost


def test_the_count_ends_even_if_every_reply_is_lost():
    assert count_lost(FaultSettings(lose_reply=1), UNLUCKY, "ship", Kind.COMMIT) == 20


def test_the_draw_depends_on_the_orders_number_but_not_on_its_time_or_key():
    later = "01b00000000099" + UNLUCKY[14:]
    assert count_lost(SETTINGS, later, "authorize", Kind.COMMIT) == 1
