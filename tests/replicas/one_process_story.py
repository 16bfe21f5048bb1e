"""Two replicas of `raytx up --in-process` serve gunicorn through faults and rollouts.

Run it by name, with -s to see each pause and each replica's memory. It needs the repository's
history, because the first replica and half of the web workers begin with the previous release.
"""

import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import override

import httpx2
import psutil
import pytest

from manual import ROOT
from polling import until
from raytx import __version__
from raytx.loadgen.chaos.ray_cluster import free_port
from raytx.testing.postgres_server import PostgresServer
from replicas import rollout_shop
from replicas.programs import PATIENCE_S, Program, WebTier, path_of, say
from replicas.rollout_orders import RolloutShop
from samples import sample
from signals import send_signal
from tests.earlier_releases import PREVIOUS, PREVIOUS_VERSION, source_of

pytestmark = pytest.mark.needs_ray

MEGABYTES_MAX = 200
IN_PROCESS = "--in-process"
ON_RAY = "--foreground"
METRICS_TOKEN = "for the story"
CERTIFY = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=any -out crt -keyout key"
# The pause of each customer between two orders, and between two samples of the memory.
PAUSE_S = 0.2


class SmallSite(ExitStack):
    def start(self, folder, server):
        self.folder = folder
        self.data = server.url
        self.numbers = count()
        self.replicas = []
        self.variables = {"RAYTX_DATA": self.data, "RAYTX_METRICS_TOKEN": METRICS_TOKEN}
        self.trees = {__version__: ROOT, PREVIOUS_VERSION: source_of(PREVIOUS, folder)}
        self.paths = {version: path_of(tree) for version, tree in self.trees.items()}
        # The replicas' certificate is self-signed.
        client = httpx2.Client(trust_env=False, timeout=PATIENCE_S, verify=False)
        self.http = self.enter_context(client)
        self.memory = MemoryPeaks()
        self.memory.start()
        self.callback(self.memory.is_over.set)
        subprocess.run(CERTIFY.split(), cwd=folder, check=True, capture_output=True)
        return self

    def start_replica(self, release, mode=IN_PROCESS, *, app="app", version=__version__):
        port = free_port("127.0.0.1")
        command = ["raytx.cli.main", "up", mode, "--app", f"rollout_shop:{app}"]
        command += ["--listen", f"127.0.0.1:{port}", "--certificate", "crt", "--private-key", "key"]
        path = f"{self.trees[version]}{os.pathsep}{self._code_of(release)}"
        replica = Program(self, f"release-{release}", command, {"PYTHONPATH": path})
        replica.url = f"https://127.0.0.1:{port}"
        if mode == IN_PROCESS:
            self.memory.watched[replica.name] = psutil.Process(replica.process.pid)
        return replica

    def add_replica(self, release, mode=IN_PROCESS, **options):
        new = self.start_replica(release, mode, **options)
        role = "standby" if self.replicas else "active"
        until(lambda: self.probe(new), (200, role), timeout_s=PATIENCE_S)
        self.replicas.append(new)

    def roll_out(self, release, mode=IN_PROCESS):
        """Replace the standby, and then the active replica."""
        for old in sorted(self.replicas, key=self.is_active):
            self.add_replica(release, mode)
            self.replicas.remove(old)
            assert old.stop() == 0, old.output

    def take_active(self):
        """Return the active replica, which no longer counts as one of `replicas`."""
        active = self.await_active()
        self.replicas.remove(active)
        return active

    def await_active(self):
        (active,) = until(lambda: list(filter(self.is_active, self.replicas)))
        return active

    def is_active(self, replica):
        return self.probe(replica) == (200, "active")

    def probe(self, replica):
        assert replica.process.poll() is None, replica.output
        with suppress(httpx2.TransportError):
            answer = self.http.get(f"{replica.url}/ready")
            return answer.status_code, answer.text.strip()
        return 0, "not listening"

    def check_pages(self):
        active = self.await_active()
        (standby,) = set(self.replicas) - {active}
        until(lambda: self.probe(standby), (200, "standby"))
        assert "raytx_transactions_total" in self._metrics(active, METRICS_TOKEN).text
        assert self._metrics(standby, METRICS_TOKEN).text == ""
        assert self._metrics(active, "wrong").status_code == 403

    def raytx(self, *words):
        command = Program(self, words[0], ["raytx.cli.main", *words], self.paths[__version__])
        assert command.process.wait(PATIENCE_S) == 0, command.output
        return command.output

    def _metrics(self, replica, token):
        return self.http.get(f"{replica.url}/metrics", headers={"Authorization": f"Bearer {token}"})

    def _code_of(self, release):
        """Return the folder of a release, whose source differs from that of every other."""
        folder = self.folder / f"code-{release}"
        if not folder.exists():
            folder.mkdir()
            source = Path(rollout_shop.__file__).read_text()
            (folder / "rollout_shop.py").write_text(f"{source}\nRELEASE = {release}\n")
        return folder


class MemoryPeaks(threading.Thread):
    """Samples each replica's megabytes: alone, and with the children that check its code."""

    def __init__(self):
        super().__init__(daemon=True)
        self.watched = {}
        self.peaks = defaultdict(Counter)
        self.is_over = threading.Event()

    def run(self):
        while not self.is_over.wait(PAUSE_S):
            for name, process in list(self.watched.items()):
                with suppress(psutil.NoSuchProcess):
                    self.peaks[name] |= self._sample(process)

    def _sample(self, process):
        own = process.memory_full_info()
        # Until it has run `exec`, a child reports the memory of its parent.
        children = [one for one in process.children() if one.cmdline() != process.cmdline()]
        family = [own, *(child.memory_full_info() for child in children)]
        sizes = {
            "RSS": own.rss,
            "PSS": own.pss,
            "RSS with children": sum(one.rss for one in family),
            "PSS with children": sum(one.pss for one in family),
        }
        return Counter({name: size // 10**6 for name, size in sizes.items()})


class WebShop(RolloutShop):
    """Places its orders through a web tier of each release in turn."""

    def open_tills(self):
        self._tills = []
        for version in self.site.paths:
            till = WebTier(self.site, "till")
            self._tills.append(till)
            till.deploy(version)

    def upgrade_tills(self):
        for version, till in zip(self.site.paths, self._tills, strict=True):
            if version != __version__:
                till.deploy(__version__)

    @override
    def buy(self):
        time.sleep(PAUSE_S)
        number = next(self._numbers)
        self.commits[name := f"order-{number}"] = True
        till = self._tills[number % len(self._tills)]
        answer = self.site.http.post(f"{till.url}/orders/{name}")
        assert answer.status_code == 200
        assert answer.text == "COMMITTED"


@pytest.fixture
def shop(postgres_installed, tmp_path, monkeypatch):
    charges = tmp_path / "charges"
    charges.mkdir()
    with PostgresServer(fsync="off", max_prepared_transactions="64") as server:
        server.sql(rollout_shop.SCHEMA)
        monkeypatch.setenv("CHARGES", str(charges))
        monkeypatch.setenv("RAYTX_ENTRIES_URL", server.url)
        with SmallSite() as site:
            yield WebShop(site.start(tmp_path, server), server, charges)
    sys.modules.pop("rollout_shop", None)


def take_over_from_the_previous_release(shop):
    """As the manual says, the clients come first, because they cannot read a newer data format."""
    shop.upgrade_tills()
    shop.site.add_replica(1)
    assert shop.site.take_active().stop() == 0
    shop.site.add_replica(1)


def kill(shop):
    send_signal(shop.site.take_active().process, signal.SIGKILL)
    shop.site.await_active()
    shop.site.add_replica(1)


def freeze(shop):
    frozen = shop.site.take_active().process
    send_signal(frozen, signal.SIGSTOP)
    try:
        shop.site.await_active()
    finally:
        send_signal(frozen, signal.SIGCONT)
    assert frozen.wait(PATIENCE_S) == 3
    shop.site.add_replica(1)


def roll_out(shop):
    shop.site.roll_out(2)


def try_an_unfit_release(shop):
    unfit = shop.site.start_replica(3, app="unfit_app")
    answer = (503, "unfit: this code cannot take over; see the log")
    until(lambda: shop.site.probe(unfit), answer, timeout_s=PATIENCE_S)
    # The probe can see the verdict before its event has been written.
    until(lambda: "replica_unfit" in unfit.output)
    assert unfit.stop() == 0


def restart_postgres(shop):
    shop.server.stop()
    until(lambda: all("store_unavailable" in one.output for one in shop.site.replicas))
    shop.server.start()


def roll_out_to_ray(shop):
    shop.site.roll_out(2, ON_RAY)


def roll_back_from_ray(shop):
    shop.site.roll_out(2)


STEPS = sample(
    (take_over_from_the_previous_release, freeze, try_an_unfit_release, restart_postgres),
    long=(
        take_over_from_the_previous_release,
        kill,
        freeze,
        roll_out,
        try_an_unfit_release,
        restart_postgres,
        roll_out_to_ray,
        roll_back_from_ray,
    ),
)


def test_each_order_commits_once_and_the_replicas_stay_small(shop):
    site = shop.site
    site.add_replica(1, ON_RAY, version=PREVIOUS_VERSION)
    shop.connect()
    shop.open_tills()
    oldest = shop.sleepers()
    for step in STEPS:
        sleepers = shop.sleepers()
        with shop.under_load(step.__name__.replace("_", " ")):
            step(shop)
        site.check_pages()
        shop.wake(sleepers)
    shop.wake(oldest)
    shop.check_books()
    site.raytx("down", "--drain")
    assert [one.process.wait(PATIENCE_S) for one in site.replicas] == [0, 0]
    say(site.raytx("audit"))
    for name, peaks in site.memory.peaks.items():
        say(f"{name}, in MB: {dict(peaks)}")
    assert site.memory.peaks.keys() == site.memory.watched.keys()
    for peaks in site.memory.peaks.values():
        assert 0 < peaks["RSS"] < MEGABYTES_MAX
        assert peaks["PSS with children"] < MEGABYTES_MAX
