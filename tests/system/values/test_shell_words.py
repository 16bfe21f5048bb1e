"""A shell reads a quoted value as one word, and runs nothing of it."""

import subprocess

import pytest

from raytx.values.shell_words import shell_word


@pytest.mark.parametrize("value", ["E_X", "", "a b", "$(echo x)", "`echo x`", "it's; *", "(a)~#"])
def test_a_value_stays_one_word(value):
    word = shell_word(value)
    assert "`" not in word
    printed = subprocess.check_output(["sh", "-c", f"printf '[%s]' {word}"], text=True)
    assert printed == f"[{value}]"
