"""A project's `.env` and `[tool.raytx]`."""

import os
from pathlib import Path
from unittest.mock import patch

import pytest

from raytx import DefiniteError
from raytx.cli.project import load_env, read_project

CLEAN = "URL=postgresql:///a?b=c#d\nNAME=Zoë B\nSET=file\n"
UNTIDY = "export URL='postgresql:///a?b=c#d' # ours\n\n# x=1\n  NAME = \"Zoë B\"\nSET=file\nBARE"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize("text", [CLEAN, UNTIDY], ids=["clean", "untidy"])
def test_every_style_of_env_file_gives_the_same_variables(tmp_path, text, newline, encoding):
    (file := tmp_path / ".env").write_text(text, encoding, newline=newline)
    with patch.dict(os.environ, {"SET": "shell"}, clear=True):
        load_env(file)
        assert dict(os.environ) == {"URL": "postgresql:///a?b=c#d", "NAME": "Zoë B", "SET": "shell"}


@pytest.mark.parametrize(
    ("text", "problem"),
    [("", "no app is named"), ("app = 1", "must be text"), ("ap = ''", "unknown"), ("[", "read")],
)
def test_a_mistake_in_the_table_is_named(tmp_path, monkeypatch, text, problem):
    monkeypatch.chdir(tmp_path)
    Path("pyproject.toml").write_text(f"[tool.raytx]\n{text}")
    with pytest.raises(DefiniteError, match=problem):
        read_project(None, None)
