"""The stored queues of `Turns` behave like plain lists, whoever joins or leaves."""

import random

import pytest

from raytx.actors.runtime.turns.turns_runner import KeyQueues

KEYS = ("a", "b", "queue/a")


@pytest.mark.parametrize("seed", range(20))
def test_the_queues_agree_with_lists(seed):
    draw = random.Random(seed)
    state = {}
    queues = KeyQueues(state)
    lists = {key: [] for key in KEYS}
    places = {}
    for number in range(60):
        if places and draw.random() < 0.45:
            leaver = draw.choice(sorted(places))
            for key in places.pop(leaver):
                queues.leave(leaver, key)
                lists[key].remove(leaver)
        else:
            places[f"t{number}"] = draw.sample(KEYS, draw.randint(1, 2))
            for key in places[f"t{number}"]:
                queues.join(f"t{number}", key)
                lists[key].append(f"t{number}")
        for transaction, keys in places.items():
            is_first = all(lists[key][0] == transaction for key in keys)
            assert (queues.obstacle(transaction, keys) is None) == is_first
    for transaction, keys in places.items():
        for key in keys:
            queues.leave(transaction, key)
    assert state == {}
