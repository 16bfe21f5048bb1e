"""An ordinary user follows the first pages of the manual in order, in a fresh clone.

This needs root, a package index, and Debian's PostgreSQL. The server is a new one, with Debian's
rule that a local user logs in under their own name. Only the ports differ from those on the pages.
"""

import os
import pwd
import re
import subprocess
import tempfile
from pathlib import Path
from typing import override

import pytest

from manual import ROOT
from manual_reader import Reader
from manual_shell import Shell
from raytx.testing.postgres_server import PostgresServer

PAGES = ("install", "how-raytx-works", "first-app", "shop", "deploy")
USER = pwd.getpwnam("daemon")


class NewUser(Reader):
    def __init__(self, shell, folder):
        super().__init__(shell, folder)
        self.clone = shell.folder
        self.ports = {}

    @override
    def read(self, page):
        if "In your clone of raytx" in page:
            self.shell.folder = self.clone
        super().read(page)
        self.stop()

    @override
    def follow(self, language, block):
        # These blocks show files, or need containers.
        if language not in ("sh", "toml", "yaml"):
            super().follow(language, block)

    @override
    def type(self, command, shown):
        if command.startswith("sudo apt"):
            return
        if command.startswith("sudo -u postgres "):
            command = command.removeprefix("sudo -u postgres ")
            environment = self.shell.environment
            subprocess.run(
                ["sh", "-c", command], user="postgres", cwd="/", env=environment, check=True
            )
        elif "activate" in command:
            self.shell.run(command)
            self.shell.environment["PATH"] = f"{self.clone}/.venv/bin:/usr/bin:/bin"
        elif command.startswith("pip "):
            self.shell.run(command)
        elif command.endswith("&"):
            self.shell.run(self.with_free_ports(command))
        else:
            super().type(self.with_free_ports(command), shown)

    def with_free_ports(self, command):
        def free(port):
            if port[0] not in self.ports:
                self.ports[port[0]] = self.shell.new_port()
            return self.ports[port[0]]

        return re.sub(r"\b(740|800)[12]\b", free, command)


@pytest.fixture
def home():
    with tempfile.TemporaryDirectory(prefix="raytx-home-", dir="/tmp") as name:
        subprocess.run(
            ["git", "clone", "--quiet", "--no-hardlinks", ROOT, f"{name}/raytx"], check=True
        )
        subprocess.run(["chown", "-hR", f"{USER.pw_uid}:{USER.pw_gid}", name], check=True)
        yield Path(name)


def test_no_command_fails(home):
    with PostgresServer(fsync="off") as server, Shell(home / "raytx", has_examples=False) as shell:
        Path(server.sql("SHOW hba_file")).write_text("local all all peer\n")
        server.sql("SELECT pg_reload_conf()")
        server.directory.chmod(0o755)
        for_pip = {name: value for name, value in os.environ.items() if name.startswith("PIP_")}
        own = {"HOME": str(home), "USER": USER.pw_name, "PGHOST": str(server.directory)}
        shell.environment = for_pip | own | {"PATH": "/usr/bin:/bin"}
        shell.options = {"user": USER.pw_uid, "group": USER.pw_gid, "extra_groups": []}
        reader = NewUser(shell, home)
        shell.callback(reader.close)
        for page in PAGES:
            reader.read((ROOT / f"docs/tutorial/{page}.md").read_text())
        shell.run("raytx doctor")
        shell.run("raytx down")
