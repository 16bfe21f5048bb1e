"""Schedules with shortcuts really use them, and the checks notice when one loses messages."""

from raytx.rpc.bundling import BundlingServer
from raytx.testing import Options
from simulation.generated import simulator
from simulation.planted import instead
from simulation.shortcuts import with_shortcuts

CALM = Options(transactions=3, calm=2, ticks=False)


def violations(options):
    return [simulator().run(seed, options).violation for seed in range(3)]


def test_a_shortcut_that_carries_no_replies_is_found():
    assert not any(violations(with_shortcuts(CALM)))
    with instead(BundlingServer, "_push"):
        assert any(violations(with_shortcuts(CALM)))
        assert not any(violations(CALM))
