"""A project's `.env`."""

import os
from unittest.mock import patch

import pytest

from raytx.project.env_file import load_env, load_env_for_tests

CLEAN = "URL=postgresql:///a?b=c#d\nNAME=Zoë B\nSET=file\n"
UNTIDY = "export URL='postgresql:///a?b=c#d' # ours\n\n# x=1\n  NAME = \"Zoë B\"\nSET=file\nBARE"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize("text", [CLEAN, UNTIDY], ids=["clean", "untidy"])
def test_every_style_of_env_file_gives_the_same_variables(tmp_path, text, newline, encoding):
    file = tmp_path / ".env"
    file.write_text(text, encoding, newline=newline)
    with patch.dict(os.environ, {"SET": "shell"}, clear=True):
        load_env(file)
        assert dict(os.environ) == {"URL": "postgresql:///a?b=c#d", "NAME": "Zoë B", "SET": "shell"}


def loaded(load, folder, text, **shell):
    (folder / ".env").write_text(text)
    with patch.dict(os.environ, shell, clear=True):
        load(folder / ".env")
        return dict(os.environ)


def test_the_shell_also_wins_in_a_reference(tmp_path):
    found = loaded(load_env, tmp_path, "HOST=staging\nURL=//${HOST}/", HOST="localhost")
    assert found == {"HOST": "localhost", "URL": "//localhost/"}


def test_tests_get_every_variable_but_no_real_address(tmp_path):
    left_out = "RAYTX_DATA", "RAYTX_STOCK_URL", "RAYTX_WEB_BASE_URL", "PGHOST", "PGSERVICE"
    kept = {"KEY": "sandbox", "API": "https://example.org", "PGP_KEY": "a", "RAYTX_A_SECRET": "b"}
    kept |= {"SMTP_HOST": "mail", "DB_PORT": "5432"}
    databases = {
        "A": "postgresql+asyncpg://ann:real@real:5/shop?host=/real&options=-cx%3Dy",
        "B": "postgres://real",
        "C": "mysql://ann:p@real/x@real/shop",
        "D": "host=real dbname=shop password=real",
        **dict.fromkeys(("DB_HOST", "POSTGRES_SERVER", "SHOP_MYSQL_REPLICA_HOST"), "real"),
    }
    variables = dict.fromkeys(left_out, "real") | kept | databases
    text = "\n".join(f"{name}='{value}'" for name, value in variables.items())
    found = loaded(load_env_for_tests, tmp_path, text)
    assert found.keys() == kept.keys() | databases.keys()
    assert kept.items() <= found.items()
    nowhere = "raytx-hides-real-databases.invalid"
    assert found["A"] == f"postgresql+asyncpg://ann@{nowhere}/shop?options=-cx%3Dy"
    for name in databases:
        assert nowhere in found[name]
        assert "real" not in found[name].replace(nowhere, "")
