"""Runs `raytx dev` in a pseudo-terminal, as a developer would."""

import os
import pty
import re
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from functools import cached_property

import httpx2
import psutil

from child_processes import ChildProcess
from polling import WAIT_S, until
from signals import send_signal

RUNNING = "is running. Save"
STOPPED = "The app has stopped"


@contextmanager
def dev_terminal(folder, *arguments, python=sys.executable):
    ours, theirs = pty.openpty()
    command = [python, "-m", "raytx.cli.main", "dev", "--port", "0", *arguments]
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
    with ChildProcess(command, cwd=folder, start_new_session=True, **streams) as process:
        os.close(theirs)
        yield DevTerminal(folder, process, ours)
        send_signal(process, signal.SIGTERM)


def are_gone(processes):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if process.status() != psutil.STATUS_ZOMBIE:
                return False
    return True


class DevTerminal:
    def __init__(self, folder, process, terminal):
        self.folder = folder
        self.process = process
        self._terminal = terminal
        self._bytes = b""
        self._seen = 0
        self._ended = False
        threading.Thread(target=self._read, daemon=True).start()

    @property
    def text(self):
        return re.sub(r"\x1b\[[\d;?]*[a-z]|\r", "", self._bytes.decode(errors="replace"))

    def expect(self, words):
        """Return the new output up to these words."""
        until(lambda: words in (new := self.text[self._seen :]) or STOPPED in new or self._ended)
        before, found, _ = self.text[self._seen :].partition(words)
        assert found, self.text
        self._seen += len(before + found)
        return before + found

    def type(self, line):
        os.write(self._terminal, f"{line}\n".encode())

    def edit(self, name, old, new, then=RUNNING):
        """Save as many editors do, by renaming another file."""
        text = (self.folder / name).read_text()
        assert old in text
        (self.folder / "saved.tmp").write_text(text.replace(old, new))
        (self.folder / "saved.tmp").replace(self.folder / name)
        return self.expect(then)

    @property
    def link(self):
        return re.search(r"console +(\S+)", self.text)[1]

    @cached_property
    def _cookies(self):
        """Log in once, as the link does in a browser."""
        url, _, token = self.link.partition("transactions#token=")
        with httpx2.Client(base_url=url, timeout=WAIT_S, trust_env=False) as browser:
            form_token = re.search(r'name="form_token" value="(.*?)"', browser.get("login").text)[1]
            browser.post("login", data={"form_token": form_token, "who": "ann", "token": token})
            return dict(browser.cookies)

    def http(self, method, path, *, headers=(), is_stranger=False, **options):
        url = self.link.partition("/transactions")[0] + path
        if not is_stranger:
            token = re.search(r"HTTP API +http://raytx:(\S+)@", self.text)[1]
            headers = {"Authorization": f"Bearer {token}", **dict(headers)}
            options["cookies"] = self._cookies
        return httpx2.request(
            method, url, headers=dict(headers), timeout=WAIT_S, trust_env=False, **options
        )

    def submit(self, flow, key, route="transactions?wait=0", **data):
        headers = {"Idempotency-Key": key}
        answer = self.http("POST", f"/v1/flows/{flow}/{route}", json=data, headers=headers)
        assert answer.is_success, answer.text

    def run_example(self, options=""):
        command = re.search(r"(?m)^try +(.*)", self.text)[1] + options
        command = command.replace("| raytx", f"| {sys.executable} -m raytx.cli.main")
        subprocess.run(command, shell=True, cwd=self.folder, check=True, timeout=WAIT_S)

    def _read(self):
        with suppress(OSError):
            while data := os.read(self._terminal, 4096):
                self._bytes += data
        os.close(self._terminal)
        self._ended = True
