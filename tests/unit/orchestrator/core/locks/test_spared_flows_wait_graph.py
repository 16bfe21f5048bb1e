"""Only the members of a cycle that nothing else can end are in a deadlock."""

import pytest

from raytx.orchestrator.core.locks.spared_flows import deadlocks
from raytx.wire.messages import Waiter


@pytest.mark.parametrize(
    ("waits", "expected"),
    [
        # Each word is a wait, and its letters are the holders of which any would do.
        ({"a": "b", "b": "c"}, []),
        ({"a": "b", "b": "a"}, ["ab"]),
        # Two paths to one holder are no cycle.
        ({"a": "b c", "b": "d", "c": "d", "d": "e"}, []),
        # One who only waits behind a deadlock is no member.
        ({"a": "b", "b": "c", "c": "a", "d": "a"}, ["abc"]),
        ({"a": "b", "b": "a", "c": "d", "d": "c"}, ["ab", "cd"]),
        # A running holder will free its connection, but does not help a second wait.
        ({"a": "bc", "b": "a"}, []),
        ({"a": "b c", "b": "a"}, ["ab"]),
        ({"a": "bc", "b": "a", "c": "a"}, ["abc"]),
        # Ending the second cycle frees a connection for the first.
        ({"a": "bc", "b": "a", "c": "d", "d": "c"}, ["cd"]),
    ],
)
def test_deadlocks(waits, expected):
    graph = {name: Waiter(name, tuple(map(tuple, text.split()))) for name, text in waits.items()}
    found = ["".join(one.transaction for one in members) for members in deadlocks(graph)]
    assert found == expected
