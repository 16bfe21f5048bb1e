"""Stop a service for a while under load, and record outcomes, refusals and `raytx status`.

    python tests/chaos/service_down.py [--seconds 20] [--rate 60] [--service payment] [--shards 1]
        [--data DIR] [--open-max N]

Offers `--rate` orders per second, stops the service's process (SIGSTOP) after 5 s, resumes it after
`--seconds`, and keeps the load up for another 15 s. Prints a line per second to stderr and one JSON
object to stdout. If a deployment is running on `--data`, it is used, so that you can watch it in
`raytx top`, the console and the dashboard.

The exit code is 0 if the service's breaker opened within 8 s and closed within 5 s after the
service continued; every refusal while it was open was E_UNAVAILABLE; every admitted order ended;
nearly all were committed at the end; and the audit is ok.
"""

from __future__ import annotations

import argparse
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, override

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from chaos.shop_experiment import PATIENCE_S, conclude, make_parser, run_on_shop
from raytx.admin.health.diagnosis import advise
from raytx.admin.health.observation import observe
from raytx.client.client import Client
from raytx.loadgen.clients.arrivals import Arrivals
from raytx.loadgen.clients.measurements import Tally
from raytx.loadgen.clients.open_loop import OpenLoop
from raytx.loadgen.workloads.workload import Answer, OrderFeed
from raytx.storage.data_directory import DataDirectory
from raytx.wire.statuses import read_statuses
from signals import send_signal

BEFORE_S = 5
AFTER_S = 15
OPENED_S_MAX = 8.0
CLOSED_S_MAX = 5.0
# The minimum share of committed orders among those that arrived in the final seconds.
COMMITTED_SHARE_MIN = 0.9
LAST_S = 5
ANSWER_S = 0.6


@dataclass(slots=True)
class Moment:
    """One second of the run."""

    at_s: float
    # The state of the service's breaker in each shard.
    breakers: list[str]
    advice: list[str]
    open: int
    # Outcomes since the last second, and refusals by code.
    answers: dict[str, int] = field(default_factory=dict)
    refused: dict[str, int] = field(default_factory=dict)

    @override
    def __str__(self) -> str:
        said = " ".join(
            f"{name} {count}" for name, count in {**self.answers, **self.refused}.items() if count
        )
        breakers = "/".join(self.breakers) or "-"
        return (
            f"{self.at_s:5.1f} s  {breakers:9}  open {self.open:4}  {said:60}  "
            f"{'; '.join(self.advice)}"
        )


class Watcher:
    """Records the deployment's state every second, in a thread of its own.

    Args:
        client: a client of the deployment.
        service: the service whose breaker is recorded.
        tally: the load generator's counts so far.
    """

    def __init__(self, client: Client, service: str, tally: Callable[[], Tally | None]) -> None:
        self.moments: list[Moment] = []
        # The breaker's state changes, with their times in monotonic seconds.
        self.turned: list[tuple[float, str]] = []
        self._client = client
        self._service = service
        self._tally = tally
        self._directory = DataDirectory(client.deployment.data_dir)
        self._began_s = time.monotonic()
        self._counted: Counter[str] = Counter()
        self._refused: Counter[str] = Counter()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Record while the block runs."""
        done = threading.Event()

        def watch() -> None:
            while not done.is_set():
                began_s = time.monotonic()
                self._look(began_s)
                done.wait(max(0.0, 1.0 - (time.monotonic() - began_s)))

        thread = threading.Thread(target=watch)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def _look(self, at_s: float) -> None:
        actors = read_statuses(self._client.deployment.statuses(ANSWER_S))
        reports = [actor.breakers.get(self._service) for actor in actors]
        states = [report.state for report in reports if report]
        record = self._directory.record()
        assert record is not None
        observed = observe(self._directory, record, actors)
        advice = [f"{one.severity}: {one.what}" for one in advise(observed)]
        moment = Moment(round(at_s - self._began_s, 1), states, advice, observed.backlog.open)
        self._count(moment)
        state = "open" if any(state != "closed" for state in states) else "closed"
        if not self.turned or self.turned[-1][1] != state:
            self.turned.append((at_s, state))
        self.moments.append(moment)
        sys.stderr.write(f"{moment}\n")

    def _count(self, moment: Moment) -> None:
        tally = self._tally()
        if tally is None:
            return
        answers = Counter(
            {
                one.name.lower(): count
                for one, count in tally.orders.outcomes.items()
                if one is not Answer.REJECTED
            }
        )
        refused = Counter(tally.orders.rejected_by_code)
        moment.answers = dict(answers - self._counted)
        moment.refused = dict(refused - self._refused)
        self._counted = answers
        self._refused = refused


def judge(report: dict[str, Any]) -> list[str]:
    """The thresholds that the report misses."""
    wrong = []
    if report["opened_after_s"] is None or report["opened_after_s"] > OPENED_S_MAX:
        wrong.append(
            f"the breaker opened after {report['opened_after_s']} s, at most {OPENED_S_MAX} is "
            "required"
        )
    if report["closed_after_s"] is None or report["closed_after_s"] > CLOSED_S_MAX:
        wrong.append(
            f"the breaker closed after {report['closed_after_s']} s, at most {CLOSED_S_MAX} is "
            "required"
        )
    if not report["refused_by_code"].get("E_UNAVAILABLE"):
        wrong.append("nothing was refused with E_UNAVAILABLE")
    others = [code for code in report["refused_while_open"] if code != "E_UNAVAILABLE"]
    wrong += [f"refused with {code} while the breaker was open" for code in others]
    if report["answers"].get("UNKNOWN"):
        wrong.append(f"{report['answers']['UNKNOWN']} admitted orders have no outcome")
    if report["committed_share_at_the_end"] < COMMITTED_SHARE_MIN:
        wrong.append(
            f"only {report['committed_share_at_the_end']:.2f} of what arrived in the last seconds "
            "was committed"
        )
    if report["open"] or not report["audit_ok"]:
        wrong.append(
            f"{report['open']} are open at the end, audit "
            f"{'ok' if report['audit_ok'] else 'failed'}"
        )
    return wrong


def experiment(client: Client, feed: OrderFeed, options: argparse.Namespace) -> dict[str, Any]:
    """Run the load, and stop the service in the middle of it."""
    latest: list[Tally] = []
    seconds = BEFORE_S + options.seconds + AFTER_S
    loop = OpenLoop(
        client,
        feed,
        [Arrivals(options.rate, seconds)],
        patience_s=PATIENCE_S,
        progress=lambda tally, _: latest.__setitem__(slice(None), [tally]),
    )
    watcher = Watcher(client, options.service, lambda: latest[0] if latest else None)
    (pid,) = [
        actor["pid"]
        for actor in client.deployment.statuses(5.0)
        if actor["role"] == options.service
    ]
    times: dict[str, float] = {}

    def stop_for_a_while() -> None:
        send_signal(pid, signal.SIGSTOP)
        times["stopped"] = time.monotonic()
        time.sleep(options.seconds)
        send_signal(pid, signal.SIGCONT)
        times["went_on"] = time.monotonic()

    stopper = threading.Timer(BEFORE_S, stop_for_a_while)
    stopper.start()
    try:
        with watcher.watching():
            tally = loop.run()
    finally:
        stopper.cancel()
        if "stopped" in times and "went_on" not in times:
            send_signal(pid, signal.SIGCONT)
    return figures(options, loop, tally, watcher, times)


def figures(
    options: argparse.Namespace,
    loop: OpenLoop,
    tally: Tally,
    watcher: Watcher,
    times: dict[str, float],
) -> dict[str, Any]:
    """Return when the breaker opened and closed, and the outcomes of the orders."""
    seconds = BEFORE_S + options.seconds + AFTER_S
    opened_s = next(
        (at_s for at_s, state in watcher.turned if state == "open" and at_s > times["stopped"]),
        None,
    )
    closed_s = next(
        (
            at_s
            for at_s, state in watcher.turned
            if state == "closed" and opened_s and at_s > opened_s
        ),
        None,
    )
    while_open: Counter[str] = Counter()
    for before, moment in zip(watcher.moments, watcher.moments[1:], strict=False):
        if all(any(state != "closed" for state in one.breakers) for one in (before, moment)):
            while_open.update(moment.refused)
    last = loop.seconds[max(0, seconds - LAST_S) : seconds]
    return {
        "service": options.service,
        "stopped_s": options.seconds,
        "rate": options.rate,
        "opened_after_s": opened_s and round(opened_s - times["stopped"], 1),
        "closed_after_s": closed_s and round(closed_s - times["went_on"], 1),
        "answers": {one.name: count for one, count in tally.orders.outcomes.items() if count},
        "aborted_by_code": dict(tally.orders.aborted_by_code),
        "refused_by_code": dict(tally.orders.rejected_by_code),
        "refused_while_open": dict(while_open),
        "committed_share_at_the_end": round(
            sum(second.became[Answer.COMMITTED] for second in last)
            / max(sum(second.offered for second in last), 1),
            3,
        ),
        "moments": [asdict(moment) for moment in watcher.moments],
    }


def main(arguments: list[str] | None = None) -> int:
    parser = make_parser(__doc__, shards=None)
    parser.add_argument("--seconds", type=int, default=20)
    parser.add_argument("--rate", type=float, default=60.0)
    parser.add_argument("--service", default="payment")
    options = parser.parse_args(arguments)
    orders = int(options.rate * (BEFORE_S + options.seconds + AFTER_S) * 1.2) + 100
    return conclude(run_on_shop(options, orders, experiment), judge)


if __name__ == "__main__":
    sys.exit(main())
