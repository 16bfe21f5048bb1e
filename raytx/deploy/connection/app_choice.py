"""Steps run only from an import path that the user has named, or from a program's own `App`.

Another module than the one that creates an app may set it up, for example with the real provider or
the shop's currency. raytx cannot see that, so it never chooses a module. A program that runs an
`App` object records the modules that have the app, and others must import them or name a path.
"""

from collections.abc import Iterable

from raytx.application.app import App, decimals_of, imported_app, is_imported, same_app
from raytx.application.app_decimals import settings_of
from raytx.application.app_names import holders_of, portable_path
from raytx.deploy.input_rules import decimal_context_of, fields_with_other_defaults
from raytx.errors import DefiniteError, config_error
from raytx.storage.place import DeploymentRecord, Place


def needs_named_app(record: DeploymentRecord | None) -> bool:
    """Whether the recorded path only serves to read the data, and not to run or submit orders."""
    return record is not None and record.app_is_object and bool(record.app)


def unnamed_app_error(record: DeploymentRecord, option: str = 'app="{}"') -> DefiniteError:
    return config_error(
        "app: this data last ran from a program's own App object, so raytx does not know which "
        f"module sets the app up: {_advice([record.app, *record.app_holders], option)}",
        "app",
    )


def object_on_ray_error(app: App) -> DefiniteError:
    paths = [portable_path(app), *holders_of(app)]
    return config_error(
        f"app: the actors on Ray import the app by its path, so an App object cannot start them: "
        f"{_advice(paths)}. To run this very object instead, pass in_process=True",
        "app",
    )


def path_to_record(app: App, path: str, last: DeploymentRecord | None) -> str:
    """Return the path to record for an `App` that this program is about to run.

    Raises:
        DefiniteError: E_CONFIG if the program lacks a module with which the data last ran.
    """
    if last is None:
        return path
    if lacking := _not_imported(last):
        paths = [last.app, *last.app_holders, path, *holders_of(app)]
        raise config_error(
            f"app: this data last ran with {_modules(lacking)}, which may set the app up, and "
            f"which this program has not imported: {_advice(paths)}",
            "app",
        )
    return last.app if path and imported_app(last.app) is app else path


def refuse_unclear_decimals(app: App, path: str) -> None:
    """Raise E_CONFIG if another module with the app may have set the rounding for its steps."""
    if not path or settings_of(decimals_of(app).live) == settings_of(decimal_context_of(app, path)):
        return
    if others := [one for one in holders_of(app) if ":" in one and one != path]:
        raise config_error(
            f"app: this program has another `decimal` context than {path} sets, and the steps get "
            f"the context of one module: {_advice([path, *others])}",
            "app",
        )


def other_defaults(record: DeploymentRecord, app: App) -> str:
    """Say that a client's own app lacks a module and fills in other defaults, or return ""."""
    lacking = _not_imported(record)
    fields = fields_with_other_defaults(record, app) if lacking else []
    if not fields:
        return ""
    return (
        f"app: the default of {', '.join(fields)} differs from that of the deployment, which has "
        f"also imported {_modules(lacking)}: {_advice(lacking)}"
    )


def other_app(place: Place, record: DeploymentRecord, app_path: str, app: App | None) -> str:
    """Say that a deployment runs another app than this one, or return ""."""
    if app is not None and not (app_path and is_imported(record.app)):
        # A program with an app of its own imports nothing, because it may lack the secrets.
        is_same = not record.input_shapes or not app.saga_names.isdisjoint(record.input_shapes)
    else:
        is_same = not app_path or same_app(app_path, record.app)
    if is_same:
        return ""
    own = repr(app_path) if app_path else "this App"
    return f"app: the deployment on {place.data} runs {record.app!r}, not {own}"


def _not_imported(record: DeploymentRecord) -> list[str]:
    return [path for path in (record.app, *record.app_holders) if path and not is_imported(path)]


def _modules(paths: Iterable[str]) -> str:
    return ", ".join(sorted({path.partition(":")[0] for path in paths}))


def _advice(paths: Iterable[str], option: str = 'app="{}"') -> str:
    choices = [option.format(path) for path in dict.fromkeys(paths) if ":" in path]
    if not choices:
        return f"move the app to the top level of a module, and pass {option.format('MODULE:APP')}"
    if len(choices) == 1:
        return f"pass {choices[0]}, or the path in a module that sets that app up"
    return f"pass {' or '.join(choices)}, whichever module's import sets everything up"
