"""raytx's own messages contain nothing that looks like a secret."""

import ast

from manual import ROOT
from raytx.values.redaction import REDACTED, redact


def garbled(source: str) -> list[str]:
    tree = ast.parse(source)
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    constants = (node for node in ast.walk(tree) if isinstance(node, ast.Constant))
    texts = [node.value for node in constants if node not in docstrings]
    # Only HTTP responses and help texts explain bearer tokens, and neither is redacted.
    sentences = [t for t in texts if isinstance(t, str) and " " in t and "bearer" not in t.lower()]
    return [text for text in sentences if redact(text).count(REDACTED) > text.count(REDACTED)]


def test_no_message_loses_words_to_redaction() -> None:
    paths = [path for top in ("orchestrator", "raytx") for path in (ROOT / top).rglob("*.py")]
    assert paths
    assert [text for path in paths for text in garbled(path.read_text())] == []


def test_a_garbled_message_is_found() -> None:
    assert garbled("fail('Ray needs a token: set one')") == ["Ray needs a token: set one"]
