"""The RabbitMQ, Celery and Kafka recipes of the guide to queues. `.ci/nightly` runs this file."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import closing, contextmanager

import aio_pika
from confluent_kafka import Consumer, Producer, TopicPartition

from brokers import (
    BAD_MESSAGES,
    DECLINED_MINOR,
    Program,
    joined,
    message,
    outcomes,
    rabbitmq_server,
    restarted,
    script,
    shop,
)
from manual import write_examples
from polling import WAIT_S, until
from raytx import TransactionQuery
from raytx.storage.processes import wait_for_exit
from signals import send_signal

OUTAGE_S = 60
# The guide's app, with a provider that can be down, and that notes each capture in a file.
REAL_BOOKS = """
from pathlib import Path
from cards import FakeProvider, cards
from queued_orders import app  # publishes with to_rabbit.py

FOLDER = Path({folder!r})

class Provider:
    def __getattr__(self, name):
        async def call(*arguments, **options):
            if (FOLDER / "down").exists():
                raise ConnectionRefusedError(111, "Connection refused")
            if name == "capture":
                (FOLDER / "captures" / options["idempotency_key"].replace("/", "_")).touch()
            return await getattr(FakeProvider(), name)(*arguments, **options)
        return call

cards.provider = Provider()
"""
WORKER = """
from pathlib import Path
from to_celery import celery

@celery.task(name="send_receipt", bind=True)
def send_receipt(task, order):
    Path(f"receipt-{order}").write_text(task.request.id)
"""


def on_rabbit(work):
    async def run():
        async with await aio_pika.connect(os.environ["AMQP_URL"]) as connection:
            return await work(await connection.channel(on_return_raises=True))

    return asyncio.run(run())


def send(bodies):
    async def work(channel):
        for body in bodies:
            await channel.default_exchange.publish(
                aio_pika.Message(body, delivery_mode=2), "orders"
            )

    on_rabbit(work)


def drain(name):
    async def work(channel):
        queue = await channel.declare_queue(name, durable=True)
        found = []
        while one := await queue.get(no_ack=True, fail=False):
            found.append(one)
        return found

    return on_rabbit(work)


def orders_queue():
    """Return the queue's counts, or None until the consumer has declared it."""

    async def work(channel):
        try:
            return (await channel.declare_queue("orders", passive=True)).declaration_result
        except aio_pika.exceptions.ChannelNotFoundEntity:
            return None

    return on_rabbit(work)


@contextmanager
def on_ray(folder, monkeypatch):
    def raytx(*words):
        subprocess.run([sys.executable, "-m", "raytx.cli.main", *words], cwd=folder, check=True)

    write_examples(folder)
    (folder / "captures").mkdir()
    (folder / "real_books.py").write_text(REAL_BOOKS.format(folder=str(folder)))
    monkeypatch.setenv("RAYTX_DATA", str(folder / "data"))
    raytx("up", "--no-dashboard", "--app", "real_books:app")
    try:
        with joined(folder) as client:
            yield client
        raytx("audit")
    finally:
        raytx("down")


def test_500_orders_through_rabbitmq_while_everything_fails(tmp_path, monkeypatch):
    expected = {str(n): "" if n % 20 else "DECLINED" for n in range(500)}
    bodies = [message(n, DECLINED_MINOR if code else 500) for n, code in expected.items()]
    with (
        rabbitmq_server(tmp_path, monkeypatch) as broker,
        on_ray(tmp_path, monkeypatch) as client,
        restarted("from_rabbit", tmp_path) as consumers,
    ):

        def arrive(first):
            """Send a hundred orders and some repeats, and return while they are being taken."""
            send([*bodies[first : first + 100], *bodies[first : first + 5]])

        until(orders_queue)
        drain("placed")
        arrive(0)
        consumers[-1].kill()
        arrive(100)
        until(lambda: len(outcomes(client)) > 100)
        (tmp_path / "down").touch()
        back_s = time.monotonic() + OUTAGE_S
        arrive(200)
        owner = client.deployment.place.running().owner
        send_signal(owner, signal.SIGKILL)
        assert wait_for_exit(owner, 60)
        arrive(300)
        broker.kill()
        broker.start()
        send(BAD_MESSAGES)
        time.sleep(max(back_s - time.monotonic(), 0))
        assert len(outcomes(client)) <= 200
        (tmp_path / "down").unlink()
        arrive(400)
        until(lambda: len(outcomes(client)) > 200)
        broker.kill()
        broker.start()

        until(lambda: len(outcomes(client)), 500)
        assert outcomes(client) == expected
        unfinished = TransactionQuery(state="open")
        until(lambda: len(client.transactions(unfinished).answer()), 0)
        good = sorted(order for order, code in expected.items() if not code)
        assert sorted(change.input["id"] for change in client.changes(follow=False)) == good
        assert len(list((tmp_path / "captures").iterdir())) == len(good)
        placed = Counter((one.message_id, json.loads(one.body)["order"]) for one in drain("placed"))
        assert set(placed) == {(f"placed/{order}", order) for order in good}
        assert {one.body for one in drain("orders.dead")} == set(BAD_MESSAGES)
        assert orders_queue().message_count == 0
        sys.stdout.write(
            f"{len(good)} commits, {placed.total()} messages, {len(consumers)} consumer runs\n"
        )


def test_a_celery_task_is_sent_once_the_broker_is_back(tmp_path, monkeypatch):
    (tmp_path / "receipts.py").write_text(WORKER)
    worker = [sys.executable, "-m", "celery", "-A", "receipts", "worker", "--pool", "solo"]
    steps = "from to_celery import Tasks\nhandlers = [Tasks().perform_send]"
    with (
        rabbitmq_server(tmp_path, monkeypatch) as broker,
        shop(tmp_path, monkeypatch, steps) as client,
    ):
        broker.kill()
        for body in message("declined", DECLINED_MINOR), message(1):
            order = json.loads(body)
            client.start("order", order, key=order["id"]).answer(WAIT_S)
        until(lambda: outcomes(client), {"declined": "DECLINED", "1": ""})
        broker.start()
        with Program(worker, tmp_path):
            until(lambda: [path.read_text() for path in tmp_path.glob("receipt-*")], ["receipt/1"])


def test_orders_come_from_kafka_and_go_to_kafka(tmp_path, monkeypatch):
    cluster = Producer({"test.mock.num.brokers": 1})
    (broker,) = cluster.list_topics(timeout=WAIT_S).brokers.values()
    assert broker.host == "127.0.0.1"
    servers = f"{broker.host}:{broker.port}"
    monkeypatch.setenv("KAFKA_SERVERS", servers)
    bad = [*BAD_MESSAGES, None]
    bodies = [*bad, *map(message, [*range(50), 1]), message("declined", DECLINED_MINOR)]
    for topic in "placed", "orders.dead":
        cluster.list_topics(topic, timeout=WAIT_S)
    for body in bodies:
        cluster.produce("orders", body, partition=0)
    assert cluster.flush(30) == 0
    options = {"bootstrap.servers": servers, "auto.offset.reset": "earliest"}
    seen = []
    steps = "from to_kafka import Kafka\nhandlers = [Kafka().perform_publish]"
    with (
        shop(tmp_path, monkeypatch, steps) as client,
        script("from_kafka", tmp_path),
        closing(Consumer(options | {"group.id": "test"})) as reader,
        closing(Consumer(options | {"group.id": "shop"})) as offsets,
    ):
        reader.subscribe(["placed", "orders.dead"])
        until(lambda: seen.extend(reader.consume(100, 0.2)) or len(seen) >= 50 + len(bad))
        until(lambda: outcomes(client), {str(n): "" for n in range(50)} | {"declined": "DECLINED"})
        until(lambda: offsets.committed([TopicPartition("orders", 0)], 30)[0].offset, len(bodies))
    placed = {one.key() for one in seen if one.topic() == "placed"}
    assert placed == {f"placed/{n}".encode() for n in range(50)}
    assert {one.value() for one in seen if one.topic() == "orders.dead"} == set(bad)
