"""Decides which variables of a project's `.env` a run of `raytx test` gets.

An app may choose its fake provider while a variable is unset, so the file is loaded only if the
project asks for it, or if the test fails for lack of it. The app has been imported by then, so the
test starts again in a new process.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from enum import StrEnum
from tempfile import TemporaryFile
from typing import Final

from raytx.actors.runtime.under_test.blocked_connections import protect_databases_of_import
from raytx.cli.output import print_note, print_plain, result_stream
from raytx.cli.testing import Effort, Setup
from raytx.deploy.processes.child_process import python_path
from raytx.errors import DefiniteError
from raytx.project.env_file import NOWHERE, for_tests, leading_nowhere, read_env, set_variables
from raytx.project.settings import PYPROJECT, Project

# Tells the new process how to load the file.
_LOADING_VARIABLE: Final = "RAYTX_TEST_ENV_LOADING"
# A frame of a traceback that another frame follows.
_OUTER_FRAME: Final = re.compile(r'^  File ".*\n(?:    .*\n)*(?=  File ")', re.MULTILINE)
_QUOTED_WORD: Final = re.compile(r"""['"](\w+)['"]""")
# pydantic-settings names the field, which is the variable's name in lower case.
_MISSING_FIELD: Final = re.compile(r"(\w+):?\s+Field required", re.IGNORECASE)
_FORWARDED: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Loading(StrEnum):
    NOTHING = "nothing"
    # The addresses of databases are set, but lead nowhere.
    HIDING_DATABASES = "hiding-databases"
    # They stay unset, so that an app that reads the file itself gets the real ones.
    WITHOUT_DATABASES = "without-databases"


class NeedsOtherVariables(Exception):  # noqa: N818 - it is no error
    """Ends a test that must start again."""

    def __init__(self, loading: Loading, reason: str) -> None:
        super().__init__(reason)
        self.loading = loading


class EnvForTest:
    """The variables of one process of `raytx test`."""

    def __init__(self, project: Project) -> None:
        self._file = project.env_path
        self._has_private_databases = bool(project.migrate or project.database_variables)
        is_asked_for = self._has_private_databases or project.env_file is not None
        default = Loading.HIDING_DATABASES if is_asked_for else Loading.NOTHING
        self._loading = Loading(os.environ.pop(_LOADING_VARIABLE, default))
        self._shell = dict(os.environ)
        self._left_out: list[str] = []

    def load(self) -> None:
        """Set the variables, and name them. The test may well pass without the file."""
        try:
            in_file = read_env(self._file)
            loaded = self._chosen(in_file)
            set_variables(loaded, self._file)
        except DefiniteError as error:
            print_note(f"{self._file} is ignored: {error.message}")
            return
        self._left_out = [name for name in for_tests(in_file) if name not in loaded]
        if not self._has_private_databases and leading_nowhere(in_file) != in_file:
            protect_databases_of_import()
        if in_file:
            print_note(self._summary(in_file, loaded))

    def check_import_error(self, message: str) -> None:
        """Raise `NeedsOtherVariables` if the app's import may succeed with other variables."""
        if self._loading is Loading.NOTHING and self._left_out:
            reason = f"the app's import fails without {self._file}"
            raise NeedsOtherVariables(Loading.HIDING_DATABASES, reason)
        is_hiding = self._loading is Loading.HIDING_DATABASES and not self._has_private_databases
        if is_hiding and NOWHERE in message:
            reason = f"the app reads a database of {self._file} when it is imported"
            raise NeedsOtherVariables(Loading.WITHOUT_DATABASES, reason)

    def check_failures(self, failures: Iterable[str]) -> None:
        """Raise `NeedsOtherVariables` if a failure after the import names a missing variable."""
        if self._loading is not Loading.NOTHING:
            return
        # The app may have loaded the file itself.
        unset = [name for name in self._left_out if name not in os.environ]
        if named := list(_named_in("\n".join(failures), unset)):
            reason = f"a failure names {', '.join(named)}, which {self._file} sets"
            raise NeedsOtherVariables(Loading.HIDING_DATABASES, reason)

    def start_again(self, need: NeedsOtherVariables, arguments: list[str]) -> int:
        """Run the test in a new process, and return its exit code."""
        print_note(f"{need}, so the test starts again")
        variables = {_LOADING_VARIABLE: need.loading, "PYTHONPATH": python_path(sys.path)}
        command = [sys.executable, "-P", "-m", "raytx.cli.main", "test", *arguments]
        return _run_in_place_of_this(command, self._shell | variables)

    def _chosen(self, in_file: dict[str, str]) -> dict[str, str]:
        if self._loading is Loading.NOTHING:
            return {}
        variables = for_tests(in_file)
        if self._loading is Loading.HIDING_DATABASES:
            return variables
        return {name: value for name, value in variables.items() if value == in_file[name]}

    def _summary(self, in_file: dict[str, str], loaded: dict[str, str]) -> str:
        groups = {
            "loaded": [name for name in loaded if loaded[name] == in_file[name]],
            "loaded without its server": [name for name in loaded if loaded[name] != in_file[name]],
            "left out": [name for name in in_file if name not in loaded],
        }
        listed = "; ".join(f"{how}: {', '.join(names)}" for how, names in groups.items() if names)
        key = f"under [tool.raytx] in {PYPROJECT}"
        if self._loading is Loading.NOTHING:
            return f'{self._file}: {listed}. To load the file, set env_file = "{self._file}" {key}'
        return f"{self._file}: {listed}. `env_file` {key} names the file to load"


def command_line(target: str | None, effort: Effort, setup: Setup, *, as_json: bool) -> list[str]:
    """Return the arguments of `raytx test` that give these options."""
    arguments = [] if target is None else [target]
    for name, value in (asdict(effort) | asdict(setup) | {"json": as_json}).items():
        flag = f"--{name.replace('_', '-')}"
        if value is True:
            arguments.append(flag)
        elif value is not None and value is not False:
            values = value if isinstance(value, list) else [value]
            arguments += [f"{flag}={one}" for one in values]
    return arguments


def _named_in(failure: str, variables: Iterable[str]) -> Iterator[str]:
    """Yield the variables in a failure's message or line, or in quotes anywhere in a traceback."""
    quoted = set(_QUOTED_WORD.findall(failure))
    words = set(re.findall(r"\w+", _OUTER_FRAME.sub("", failure)))
    fields = {field.upper() for field in _MISSING_FIELD.findall(failure)}
    for name in variables:
        # A name such as `port` may be an ordinary word of the message.
        is_word = name in words and not (name.isalpha() and name.islower())
        if is_word or name.upper() in fields or name in quoted:
            yield name


def _run_in_place_of_this(command: list[str], environment: dict[str, str]) -> int:
    """Run a command, pass this process's signals on to it, and print its output."""
    with TemporaryFile("w+", errors="replace") as output:
        # The test's default time limit and the width of its report depend on the terminal.
        stdout = result_stream() if result_stream().isatty() else output
        # In this session, the child would get a terminal's Ctrl-C twice.
        child = subprocess.Popen(command, env=environment, stdout=stdout, start_new_session=True)  # noqa: S603 - this interpreter
        handlers = {
            number: signal.signal(number, lambda received, _: child.send_signal(received))
            for number in _FORWARDED
        }
        try:
            code = child.wait()
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)
        output.seek(0)
        print_plain(output.read(), newline=False)
    # A shell reports a signal in the same way.
    return 128 - code if code < 0 else code
