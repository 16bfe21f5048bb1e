"""A batch's page is refreshed every two seconds, so it reads only the children that it lists."""

import pytest

from integration.newsletter_app import Issue
from polling import WAIT_S, until
from raytx import TransactionQuery, connect
from raytx.admin.deployed import open_log
from raytx.admin.timeline.batches import batches_of
from raytx.orchestrator.core.load import outlets


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    # All but a few of the stuck letters then wait on disk, and the batch counts them as committed.
    monkeypatch.setattr(outlets, "RESTING_PARTS", 10**9)
    with connect(tmp_path / "data", app="integration.newsletter_app:app", in_process=True) as found:
        yield found


def find(client, **filters):
    return client.transactions(TransactionQuery(limit=500, **filters)).answer(WAIT_S)


def view_of(log):
    (view,) = batches_of(log, log.by_key("march/batch"))
    return view


def test_the_children_that_have_committed_and_ended_are_not_read(client, monkeypatch):
    client.submit("publish", Issue(fates=["unwanted", *["sent"] * 30]), key="run").outcome(WAIT_S)
    until(lambda: find(client, key="march/batch", state="committed"))
    asked = []
    with open_log(client.deployment.place) as log:
        bound_to = log.bound_to
        monkeypatch.setattr(log, "bound_to", lambda keys: asked.extend(keys) or bound_to(keys))
        view = view_of(log)
    assert (view.committed, view.samples[0].keys) == (30, ["letter/0"])
    assert asked == ["letter/0"]


def test_a_committed_child_is_listed_as_open_until_its_letter_is_sent(client):
    client.submit("publish", Issue(fates=["sent", *["stuck"] * 20]), key="run").outcome(WAIT_S)
    until(lambda: len(find(client, flow="write", state="committing")), 20)

    def counts():
        with open_log(client.deployment.place) as log:
            view = view_of(log)
        return view.committed > 1, sum(sample.total for sample in view.samples)

    until(counts, (True, 20))
