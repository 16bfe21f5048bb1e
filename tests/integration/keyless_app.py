"""A bank without idempotency keys, whose handlers reach it in every way that an SDK may."""

import _thread
import asyncio
import functools
import logging
import os
import queue
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context
from logging.handlers import QueueHandler
from pathlib import Path

import aiohttp
import anyio.to_thread
import grpc
import httpx2
import psycopg
import requests
import uvloop
from pydantic import BaseModel

from raytx import App, Call, Flow, Service, Tx

TIMEOUT_S = 30
SHARED_CLIENT = httpx2.AsyncClient(trust_env=False, verify=False)


class Payout(BaseModel):
    way: str
    # Where the payout goes, if anywhere, and a port that refuses the connection for its receipt.
    bank: int = 0
    grpc_bank: int = 0
    database: str = ""
    receipts: int
    # A folder, in which each call leaves a line.
    tries: str

    def url(self, port):
        return f"http://localhost:{port}/{self.way}"

    def note_try(self):
        with Path(self.tries, self.way).open("a") as file:
            file.write("\n")


def with_urllib(url):
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url).close()


def with_requests(url):
    with requests.Session() as session:
        session.trust_env = False
        session.get(url, timeout=TIMEOUT_S)


def in_a_pool(url):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(with_urllib, url).result()


def with_a_queued_log(url):
    QueueHandler(queue.Queue()).emit(logging.makeLogRecord({}))
    with_urllib(url)


def with_output(url):
    """A worker on Ray keeps a copy of what the app prints and logs."""
    print("paying")  # noqa: T201
    logging.getLogger("bank").warning("paying")
    with_urllib(url)


def with_sendmsg(url):
    """This is how the `writelines` of an asyncio transport sends, from Python 3.12 on."""
    parts = httpx2.URL(url)
    with socket.create_connection(("127.0.0.1", parts.port)) as connection:
        connection.sendmsg([f"GET {parts.path} HTTP/1.1\r\n".encode(), b"\r\n"])
        connection.recv(1_000)


async def with_httpx(url):
    async with httpx2.AsyncClient(trust_env=False, verify=False) as client:
        await client.get(url)


async def with_aiohttp(url):
    async with aiohttp.ClientSession() as session, session.get(url):
        pass


async def twice_at_once(url):
    await asyncio.gather(with_httpx(url), with_httpx(url + "?again"))


# raytx sees what these send.
VISIBLE = {
    "urllib": with_urllib,
    "requests": with_requests,
    "pool": in_a_pool,
    "queued_log": with_a_queued_log,
    "output": with_output,
    "sendmsg": with_sendmsg,
    "asyncio_run": lambda url: asyncio.run(with_httpx(url)),
}
VISIBLE_AWAITED = {
    "httpx": with_httpx,
    "shared_client": SHARED_CLIENT.get,
    "aiohttp": with_aiohttp,
    "gather": twice_at_once,
    "to_thread": lambda url: asyncio.to_thread(with_urllib, url),
    "executor": lambda url: asyncio.get_running_loop().run_in_executor(None, with_urllib, url),
    "anyio_thread": lambda url: anyio.to_thread.run_sync(with_urllib, url),
}

_FETCH = (
    "import sys, urllib.request as u\n"
    "for url in sys.argv[1:] or sys.stdin:\n"
    "    u.build_opener(u.ProxyHandler({})).open(url); print(flush=True)"
)
_FETCHER = [sys.executable, "-I", "-c", _FETCH]


@functools.cache
def outside_any_call(start):
    """Start a part of an SDK as its import would, where no call is being watched."""
    started = queue.SimpleQueue()
    _thread.start_new_thread(lambda: started.put(start()), ())
    return started.get()


def _serve(next_job):
    def work():
        while True:
            url, report = next_job()
            with_urllib(url)
            report(None)

    threading.Thread(target=work, daemon=True).start()


def _queue_worker(kind):
    jobs = kind()
    _serve(jobs.get)
    return jobs


def _condition_worker():
    jobs = []
    changed = threading.Condition()

    def next_job():
        with changed:
            changed.wait_for(lambda: jobs)
            return jobs.pop()

    _serve(next_job)
    return jobs, changed


_QUEUE = functools.partial(_queue_worker, queue.Queue)
_SIMPLE_QUEUE = functools.partial(_queue_worker, queue.SimpleQueue)


def through_a_queue(url):
    done = queue.SimpleQueue()
    outside_any_call(_QUEUE).put((url, done.put))
    done.get()


def until_an_event(url):
    done = threading.Event()
    outside_any_call(_SIMPLE_QUEUE).put((url, lambda _: done.set()))
    done.wait()


def until_a_future(url):
    done = Future()
    outside_any_call(_SIMPLE_QUEUE).put((url, done.set_result))
    done.result()


def through_a_condition(url):
    jobs, changed = outside_any_call(_condition_worker)
    done = queue.SimpleQueue()
    with changed:
        jobs.append((url, done.put))
        changed.notify_all()
    done.get()


def on_a_new_thread(url):
    thread = threading.Thread(target=with_urllib, args=(url,))
    thread.start()
    thread.join()


def _helper():
    return subprocess.Popen(_FETCHER, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def through_a_running_helper(url):
    helper = outside_any_call.__wrapped__(_helper)
    print(url, file=helper.stdin, flush=True)
    helper.stdout.readline()
    helper.communicate()


def with_grpc(payout):
    with grpc.insecure_channel(f"127.0.0.1:{payout.grpc_bank}") as channel:
        channel.unary_unary("/bank/pay")(payout.way.encode(), timeout=TIMEOUT_S)


async def with_awaited_grpc(payout):
    async with grpc.aio.insecure_channel(f"127.0.0.1:{payout.grpc_bank}") as channel:
        await channel.unary_unary("/bank/pay")(payout.way.encode(), timeout=TIMEOUT_S)


def with_ray(url):
    import ray  # noqa: PLC0415 - one process has no Ray

    ray.get(ray.remote(num_cpus=0)(with_urllib).remote(url))


def with_psycopg(payout):
    with psycopg.connect(payout.database) as connection:
        connection.execute("SELECT 1")


async def in_an_awaited_subprocess(url):
    process = await asyncio.create_subprocess_exec(*_FETCHER, url, stdout=subprocess.DEVNULL)
    await process.wait()


async def through_a_task(url):
    async def work():
        await with_httpx(await jobs.get())

    jobs = asyncio.Queue()
    # The SDK's task does not have the context of this call.
    worker = asyncio.create_task(work(), context=Context())
    await jobs.put(url)
    await worker


async def after_the_failure(payout):
    async def later():
        await asyncio.sleep(0.3)
        await with_httpx(payout.url(payout.bank))

    await asyncio.gather(later(), with_httpx(payout.url(payout.receipts)))


async def on_a_thread_after_the_failure(url):
    asyncio.get_running_loop().run_in_executor(None, lambda: time.sleep(0.3) or with_urllib(url))


def _by_url(send):
    return lambda payout: send(payout.url(payout.bank))


# raytx cannot see what these send, or not in time.
UNSEEN = {
    "subprocess": _by_url(
        lambda url: subprocess.run([*_FETCHER, url], check=True, capture_output=True)
    ),
    "shell": _by_url(lambda url: os.system(f"{sys.executable} -I -c '{_FETCH}' {url} >/dev/null")),
    "running_helper": _by_url(through_a_running_helper),
    "new_thread": _by_url(on_a_new_thread),
    "queue": _by_url(through_a_queue),
    "event": _by_url(until_an_event),
    "future": _by_url(until_a_future),
    "condition": _by_url(through_a_condition),
    "uvloop": _by_url(lambda url: uvloop.run(with_httpx(url))),
    "ray": _by_url(with_ray),
    "grpc": with_grpc,
    "psycopg": with_psycopg,
}
UNSEEN_AWAITED = {
    "awaited_subprocess": _by_url(in_an_awaited_subprocess),
    "task": _by_url(through_a_task),
    "late_task": after_the_failure,
    "late_thread": _by_url(on_a_thread_after_the_failure),
    "awaited_grpc": with_awaited_grpc,
}


class Keyless(Service):
    name = "keyless"
    keys_kept_ms = 0

    def perform_blocking(self, call: Call, payout: Payout) -> None:
        payout.note_try()
        fetch = VISIBLE.get(payout.way, with_urllib)
        if payout.bank:
            UNSEEN.get(payout.way, _by_url(fetch))(payout)
        fetch(payout.url(payout.receipts))

    async def perform_awaiting(self, call: Call, payout: Payout) -> None:
        payout.note_try()
        fetch = VISIBLE_AWAITED.get(payout.way, with_httpx)
        if payout.bank:
            await UNSEEN_AWAITED.get(payout.way, _by_url(fetch))(payout)
        await fetch(payout.url(payout.receipts))


keyless = Keyless()


@Flow.define(services=[keyless])
async def pay_out(tx: Tx, payout: Payout) -> None:
    is_blocking = payout.way in VISIBLE | UNSEEN
    tx.after_commit(keyless.perform_blocking if is_blocking else keyless.perform_awaiting, payout)


app = App(flows=[pay_out])
