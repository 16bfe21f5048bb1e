"""Files and options are read as editors save them, or refused in a sentence."""

from __future__ import annotations

import gzip

import pytest

from raytx import DefiniteError
from raytx.cli.lifecycle import parse_settings
from raytx.cli.web import TOKEN_VARIABLE, _token, _webhook_secret
from raytx.loadgen.results.schema import read_results
from raytx.serve.tokens import read_tokens
from raytx.values.text_files import SMALL_FILE_BYTES_MAX

SECRET = "BZh" + "0123456789abcdef" * 2
READERS = {
    "--token-file": lambda path: _token(path, "127.0.0.1", is_optional=False),
    "--webhook-secret-file": lambda path: _webhook_secret([str(path)]),
    "--tokens": lambda path: read_tokens(path)[0].secret[0],
}


def saved(tmp_path, content: bytes):
    path = tmp_path / "saved.txt"
    path.write_bytes(content)
    return path


@pytest.mark.parametrize("option", READERS)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_every_unicode_encoding_gives_the_same_secret(tmp_path, option, encoding) -> None:
    text = f'[shop]\r\nsecret = "{SECRET}"\r\n' if option == "--tokens" else f"{SECRET}\r\n"
    assert READERS[option](saved(tmp_path, text.encode(encoding))) == SECRET


def test_a_variable_may_keep_the_byte_order_mark_of_its_file(monkeypatch) -> None:
    monkeypatch.setenv(TOKEN_VARIABLE, f"\ufeff{SECRET}\r")
    assert _token(None, "127.0.0.1", is_optional=False) == SECRET


@pytest.mark.parametrize("option", READERS)
@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"x" * (SMALL_FILE_BYTES_MAX + 1), "is larger than 1 MiB"),
        (gzip.compress(SECRET.encode()), "is compressed with gzip"),
        ("geheimes Paßwort".encode("latin-1"), "save it as UTF-8"),
    ],
    ids=["large", "gzip", "latin-1"],
)
def test_an_unusable_file_is_refused_with_its_option(tmp_path, option, content, problem) -> None:
    with pytest.raises(DefiniteError, match=f"E_CONFIG: {option}: .*{problem}"):
        READERS[option](saved(tmp_path, content))


def test_a_token_that_no_request_could_send_is_refused(tmp_path) -> None:
    with pytest.raises(DefiniteError, match="several lines"):
        READERS["--token-file"](saved(tmp_path, f"# the shop\n{SECRET}\n".encode()))


@pytest.mark.parametrize("levels", [500, 50_000])
def test_deep_nesting_is_refused_wherever_it_is_typed(tmp_path, levels) -> None:
    nested = "[" * levels + "]" * levels
    for read in (
        lambda: parse_settings([f"faults={nested}"], {}),
        lambda: read_tokens(saved(tmp_path, f"[shop]\nsecret = {nested}".encode())),
        lambda: read_results(saved(tmp_path, nested.encode())),
    ):
        with pytest.raises(DefiniteError, match=r"nested too deeply|not a result"):
            read()


def test_a_setting_is_read_like_any_other_json() -> None:
    settings = parse_settings(['faults={"payment": {"decline": 0.10}}'], {})
    assert settings.faults["payment"].decline == 0.1
    with pytest.raises(DefiniteError, match='has "payment" twice'):
        parse_settings(['faults={"payment": {}, "payment": {}}'], {})
    with pytest.raises(DefiniteError, match="shards"):
        parse_settings(["shards=" + "9" * 5_000], {})
