"""The flows in a restored dump of commit 2762885 finish once an operator has confirmed them."""

from polling import WAIT_S, until
from raytx import Operator, connect
from raytx.storage.engines import place_at
from release import gallery_orders, postgres_dumps
from release.reading import folder, raytx
from skipped_calls import skip_lost_calls


def test_confirmed_flows_commit_or_abort_and_the_loss_closes(postgres, monkeypatch) -> None:
    def follow_advice() -> bool:
        found = raytx(place.path, "reconcile")
        for work in (*found["parked"], *found["sleeping"]):
            served = [] if "--not-served" in work["otherwise"]["command"] else None
            operator.retry([work["transaction"]], who="ann", served=served)
        return not (found["parked"] or found["sleeping"] or found["retried"])

    monkeypatch.setattr(postgres_dumps, "_SAME_SERVER", "SELECT 1")
    place = place_at(postgres_dumps.restore("sql_gallery", postgres, folder("sql_gallery")))
    with connect(place.path, app="release.gallery:app", in_process=True) as client:
        skip_lost_calls(monkeypatch)
        operator = Operator(client)
        assert not follow_advice()
        until(follow_advice)
        assert client.cancel(key="refusal").outcome(WAIT_S).code == "E_CANCELLED"
        gallery_orders.send(client, (("items", gallery_orders.approval, "a+b", "second"),))
        for key in sorted(set(gallery_orders.AWAIT_APPROVAL) - {"refusal"}):
            gallery_orders.send(client, ((key, gallery_orders.approval, "", "ann"),))
        for key in sorted(set(gallery_orders.KEYS) - {"refusal"}):
            assert client.lookup(key=key).applied().answer(WAIT_S).committed, key
        assert operator.close_loss(who="ann")
    assert raytx(place.path, "audit")["ok"]
    postgres.sql("DROP SCHEMA sql_gallery CASCADE")
