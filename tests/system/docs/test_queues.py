"""The guide's intake.py and its Redis recipes; `queues_story.py` has the others."""

import os
import shutil

import pytest
from redis import Redis

from brokers import BAD_MESSAGES, DECLINED_MINOR, message, outcomes, redis_server, script, shop
from polling import until

pytestmark = [
    pytest.mark.needs_redis,
    pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server"),
]


def test_orders_come_from_a_stream_and_go_to_another_in_commit_order(tmp_path, monkeypatch):
    with (
        redis_server(tmp_path, monkeypatch),
        shop(tmp_path, monkeypatch) as client,
        Redis.from_url(os.environ["REDIS_URL"]) as redis,
    ):

        def send(*bodies):
            return [redis.xadd("orders", {"body": body}) for body in bodies]

        # A dead consumer has left more than a batch of entries, and one has since been deleted.
        left = send(message("deleted"), *map(message, range(60)))
        redis.xgroup_create("orders", "shop", id="0")
        redis.xreadgroup("shop", "dead", {"orders": ">"})
        redis.xclaim("orders", "shop", "dead", 0, left, idle=60_000)
        redis.xdel("orders", left[0])
        send(*map(message, range(60, 100)), message(1), message("declined", DECLINED_MINOR))
        with script("from_redis", tmp_path), script("feed_to_redis", tmp_path) as feed:
            until(lambda: redis.xlen("placed") > 10)
            feed.kill()
            send(*BAD_MESSAGES, message(1, amount_minor=7), *map(message, range(100, 150)))
            feed.start()
            with script("feed_to_redis", tmp_path):
                until(lambda: redis.xlen("placed"), 150)
            until(lambda: redis.xpending("orders", "shop")["pending"], 0)
        until(lambda: outcomes(client), {str(n): "" for n in range(150)} | {"declined": "DECLINED"})
        dead = [fields[b"body"] for _, fields in redis.xrange("orders.dead")]
        assert sorted(dead) == sorted([*BAD_MESSAGES, message(1, amount_minor=7)])
        placed = [fields[b"order"].decode() for _, fields in redis.xrange("placed")]
        assert placed == [change.input["id"] for change in client.changes(follow=False)]
