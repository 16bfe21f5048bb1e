"""Answers the commands' questions, which `CliRunner` cannot do without a terminal."""

# A module that was first imported during the patch would keep the replacement for later tests.
from raytx.cli import operate, reconcile


def confirm_everything(monkeypatch):
    for module in operate, reconcile:
        monkeypatch.setattr(module, "is_confirmed", lambda _: True)
