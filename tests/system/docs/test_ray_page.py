"""The functions of the guide to Ray work with a pickled client, and may run twice."""

import asyncio
import pickle
import sys
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest

from manual import EXAMPLES
from raytx import connect


def defined_in(example, name):
    namespace = {"__name__": example}
    # The decorators leave their functions as they are, so that no cluster is needed.
    ray = Mock()
    ray.remote = ray.serve.deployment.return_value = lambda function: function
    with pytest.MonkeyPatch.context() as changed:
        changed.setitem(sys.modules, "ray", ray)
        changed.setitem(sys.modules, "ray.serve", ray.serve)
        exec(EXAMPLES[example], namespace)
    return namespace[name]


def test_a_second_run_of_each_example_starts_nothing(tmp_path):
    task = defined_in("tasks", "credit")
    mapper = defined_in("batches", "credit")
    replica = defined_in("replicas", "Credits")
    batch = {"id": np.arange(2), "account": np.array(["bob", "eve"]), "pence": np.array([5, 7])}
    request = AsyncMock(headers={"Idempotency-Key": "gift"})
    request.json.return_value = {"accounts": [{"account": "ida", "amount_minor": 1}]}
    with connect(tmp_path, app="raytx.actors.shop:app", in_process=True) as client:
        for _ in range(2):
            copy = pickle.loads(pickle.dumps(client))
            assert task(copy, "ann")
            assert mapper(batch, copy)["committed"] == [True, True]
            assert asyncio.run(replica(copy)(request))["committed"]
        assert len(client.transactions().answer()) == 4
