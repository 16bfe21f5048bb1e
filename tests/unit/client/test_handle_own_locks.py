"""The hint about a caller's own transaction never replaces the timeout that it explains."""

import sys
from types import SimpleNamespace

from raytx.client.handle import own_transactions


def test_a_django_before_4_1_gets_no_hint(monkeypatch):
    modules = {
        "django": SimpleNamespace(VERSION=(4, 0, 10, "final", 0)),
        "django.conf": SimpleNamespace(settings=SimpleNamespace(configured=True)),
        "django.db": SimpleNamespace(connections=SimpleNamespace(all=list)),
    }
    for name, module in modules.items():
        monkeypatch.setitem(sys.modules, name, module)
    assert own_transactions() == ""
