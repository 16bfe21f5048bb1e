import os
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from databases.conftest import ops, rig, server  # noqa: F401 - fixtures
from raytx.loadgen.chaos.deploys import MODULE
from replicas.contenders import Contender
from system.serve.webhook_receiver import receiver  # noqa: F401 - a fixture


@pytest.fixture(autouse=True)
def importable_apps(monkeypatch):
    """Let replicas import this folder's apps, and forget the release that a client has imported."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent), prepend=os.pathsep)
    monkeypatch.syspath_prepend(Path(__file__).parent)
    yield
    sys.modules.pop(MODULE, None)


@pytest.fixture
def contender(postgres_url, monkeypatch):
    """Creates replicas for which no time passes: a lease is renewed only by a write."""
    for name in ("lease.RENEW_S", "lease.LEASE_S", "presence.SILENT_S"):
        monkeypatch.setattr(f"raytx.storage.postgres.{name}", 3_600.0)
    monkeypatch.setattr("raytx.deploy.replicas.election.WRITE_S_MAX", 3_600.0)
    monkeypatch.setattr("raytx.deploy.replicas.election.REPEAT_S", 0.0)
    with ExitStack() as stack:
        yield lambda *answers, url=postgres_url, **options: stack.enter_context(
            Contender(url, *answers, **options)
        )
