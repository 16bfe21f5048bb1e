"""A handler's log lines name its step, and no other line changes."""

import logging
from contextvars import Context
from logging.handlers import QueueHandler
from queue import SimpleQueue

import pytest
from loguru import logger

from raytx.app_code import handler_log

WORDS = "transaction=ab12 service=cards step=100%s"


@pytest.fixture
def handler():
    before = logging.getLogRecordFactory()
    handler_log.mark_standard_records.__wrapped__()
    yield handler_log.in_step(Context(), "ab12", "cards", "100%s")
    logging.setLogRecordFactory(before)


def test_a_standard_record_keeps_its_template_and_its_own_fields(handler, caplog):
    log = logging.getLogger("app")
    handler.run(log.warning, "paid %d", 5, extra={"service": "mine"})
    log.warning("outside")
    inside, outside = caplog.records
    assert inside.getMessage() == f"paid 5 {WORDS}"
    assert (inside.msg, inside.service) == ("paid %d", "mine")
    assert outside.getMessage() == "outside"


def test_a_json_message_stays_valid(handler, caplog):
    handler.run(logging.getLogger("app").warning, '{"paid": 5}')
    assert caplog.messages == ['{"paid": 5}']


def test_a_queued_record_names_its_step_once(handler):
    queue = SimpleQueue()
    log = logging.Logger("app")  # noqa: LOG001 - it must not outlive the test
    log.addHandler(QueueHandler(queue))
    handler.run(log.warning, "paid")
    assert queue.get().getMessage() == f"paid {WORDS}"


def test_a_sink_of_the_app_gets_the_fields_beside_its_own(handler):
    extras = []
    sink = logger.add(lambda line: extras.append(line.record["extra"]))

    def log():
        with logger.contextualize(customer=7):
            logger.info("paid")

    handler.run(log)
    logger.remove(sink)
    (extra,) = extras
    wanted = {"transaction": "ab12", "service": "cards", "step": "100%s", "customer": 7}
    assert wanted.items() <= extra.items()
