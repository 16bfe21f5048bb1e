"""How soon a save takes effect under `raytx dev` and `uvicorn --reload`, and a typo is reported.

Run `python -m benchmarks.dev_loop`; it needs FastAPI. Each server has its own copy of the project
of `raytx new`. A save changes the price, and has taken effect once a response has the new price.
"""

import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated, Final
from uuid import uuid4

import httpx2
import typer

_RAYTX: Final = (sys.executable, "-m", "raytx.cli.main")
_UVICORN: Final = (sys.executable, "-m", "uvicorn", "web:api", "--reload")
_PATH: Final = "/v1/sagas/buy/transactions"
_ORDER: Final = {"customer": "ada", "card": "visa", "item": {"sku": "lamp", "count": 1}}
_WEB_APP: Final = f"""
from fastapi import FastAPI
from shop.app import PRICE_CENTS

api = FastAPI()
api.post("{_PATH}")(lambda: f"paid {{PRICE_CENTS}} cents")
"""
# Python would reuse the bytecode of a file that is saved twice within a second.
_REST_S: Final = 1.1
_POLL_S = 0.02
_WAIT_S_MAX = 120


def main(pairs: Annotated[int, typer.Option(min=1, help="Saves for each server.")] = 7) -> None:
    with _serving(*_RAYTX, "dev") as ours, _serving(*_UVICORN) as theirs:
        times: dict[_Server, list[float]] = {ours: [], theirs: []}
        for pair in range(pairs):
            for server in (theirs, ours) if pair % 2 else (ours, theirs):
                times[server].append(server.time_save())
        typo_s, lines = ours.time_typo()
    ratios = [one / other for one, other in zip(*times.values(), strict=True)]
    typer.echo(
        f"save: raytx dev {median(times[ours]):.2f} s, uvicorn {median(times[theirs]):.2f} s, "
        f"ratio {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})\n"
        f"typo: reported {typo_s:.2f} s after the submit, in {lines} lines"
    )


class _Server:
    def __init__(self, folder: Path, http: httpx2.Client) -> None:
        self._folder = folder
        self._http = http
        self._price = 2_500
        self._output = folder.with_name("output").read_text

    def has_price(self) -> bool:
        return f"paid {self._price} cents" in self._order()

    def time_save(self) -> float:
        time.sleep(_REST_S)
        self._price += 1
        _edit(self._folder / "shop/app.py", f"{self._price - 1:_}", f"{self._price:_}")
        return _time_until(self.has_price)

    def time_typo(self) -> tuple[float, int]:
        starts = self._output().count("is running")
        _edit(self._folder / "shop/services.py", "if left <", "if lfet <")
        _time_until(lambda: self._output().count("is running") > starts)
        time.sleep(_REST_S)
        seen = len(self._output())
        began_s = time.monotonic()
        self._order()
        _time_until(lambda: "aborted" in (new := self._output()[seen:]) and "lfet" in new)
        took_s = time.monotonic() - began_s
        time.sleep(_REST_S)
        return took_s, len(self._output()[seen:].splitlines())

    def _order(self) -> str:
        with suppress(httpx2.TransportError):
            headers = {"Idempotency-Key": uuid4().hex}
            return self._http.post(_PATH, json=_ORDER, headers=headers).text
        return ""


@contextmanager
def _serving(*command: str) -> Iterator[_Server]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    with TemporaryDirectory() as scratch, Path(scratch, "output").open("w") as output:
        folder = Path(scratch, "shop")
        url = f"http://127.0.0.1:{port}"
        subprocess.run([*_RAYTX, "new", folder], check=True, stdout=output)  # noqa: S603
        (folder / "web.py").write_text(_WEB_APP)
        _edit(folder / "shop/app.py", "count=100", "count=1_000_000")
        with (
            httpx2.Client(base_url=url, timeout=_WAIT_S_MAX, trust_env=False) as http,
            subprocess.Popen(  # noqa: S603
                [*command, "--port", port], cwd=folder, stdout=output, stderr=output
            ) as process,
        ):
            try:
                _time_until((server := _Server(folder, http)).has_price)
                yield server
            finally:
                process.terminate()


def _edit(file: Path, old: str, new: str) -> None:
    file.write_text(file.read_text().replace(old, new))


def _time_until(is_done: Callable[[], bool]) -> float:
    began_s = time.monotonic()
    while not is_done():
        if time.monotonic() - began_s > _WAIT_S_MAX:
            raise TimeoutError("the server has not given the expected answer")
        time.sleep(_POLL_S)
    return time.monotonic() - began_s


if __name__ == "__main__":
    typer.run(main)
