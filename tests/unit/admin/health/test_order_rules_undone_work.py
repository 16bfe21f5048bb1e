"""The commands that the status advises for aborted background work."""

import re
import shlex
from types import SimpleNamespace

from raytx.admin.health.order_rules import undone_work


def test_a_refusal_code_stays_one_word_in_every_command() -> None:
    code = "E_card declined $(x); it's"
    undone = SimpleNamespace(name="buy", code=code, cause=0, count=1, at_ms=1, example="01")
    ((_, advice),) = undone_work([SimpleNamespace(undone=[undone])])
    commands = [shlex.split(one) for one in re.findall("`(.*?)`", advice) if "--code" in one]
    assert [words[-2:] for words in commands] == [["--code", code]] * 2
