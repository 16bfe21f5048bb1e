"""`App`: the services and flows that a deployment runs, always identified by an import path.

An import path is `package.module:attribute`.
"""

import copyreg
import importlib
import importlib.util
import inspect
import pkgutil
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import ModuleType
from typing import Any, SupportsIndex

from pydantic import BaseModel

from raytx.app_code.django_setup import import_with_django
from raytx.app_code.import_path import import_deployed_first, import_error_message
from raytx.app_code.user_code import (
    describe_failure,
    failed_in_app,
    note_app_file,
    use_decimal_context,
)
from raytx.application.app_checks import (
    OwnerNames,
    allowed_among,
    check_allow,
    check_attributes,
    check_invariants,
)
from raytx.application.app_decimals import AppDecimals, without_flags
from raytx.application.app_loop import call_with_app_loop
from raytx.application.app_names import importing_module, module_variables, portable_path
from raytx.application.batch_flow import BATCH
from raytx.application.input_shape import note_import_of
from raytx.application.participant import Participant
from raytx.application.schedule import Schedule
from raytx.definitions.definition import Definition, Step, how_to_list, named, newest
from raytx.definitions.flow import (
    DECORATOR,
    Copyable,
    DefinedFlow,
    Flow,
    commits_last,
    decider_of,
    flows_run_by,
    has_locking_steps,
    stores_of,
)
from raytx.definitions.lock_plan import lock_plan
from raytx.definitions.service_kind import ServiceKind
from raytx.errors import DefiniteError, ErrorCode, config_error
from raytx.hazards.rules import HazardRules, HazardScope
from raytx.values.class_names import MAIN, OLD_NAMES, SCRIPT_NAMES, current_name, note_app_module
from raytx.wire.step_names import TURNS


@dataclass(frozen=True, slots=True, eq=False, init=False)
class App(Copyable):
    """Services and flows that are deployed together.

    When `raytx audit` and `raytx load` count committed and aborted transactions, they count only
    those of the first flow in `flows`.

    Args:
        services: a complete list of services. Without it, the app collects its flows' services,
            and the flows and services of their subflows.
        flows: the flows that you submit, start or schedule, possibly in several versions.
        extra_services: services that no flow lists, such as one that only answers queries.
        opening: the transactions that create the seed data for the flows' examples, in order, as
            (flow name, input). Tests, `raytx dev` and `raytx load` run them.
        schedules: the schedules that start transactions of these flows.
        allow: the hazards that are intended, as "HAZARD", "SERVICE.HAZARD" or "FLOW.HAZARD". They
            cause neither an error nor a warning.
        invariants: functions that assert what must hold once all orders have ended. `raytx test`
            and `given` call each with a `raytx.testing.FinalState`; a deployment never does.

    Raises:
        DefiniteError: E_SAGA_DEFINITION or E_SERVICE_DEFINITION; the message names the flow, step
            and service. E_CONFIG if another argument is invalid.
    """

    services: Sequence[Participant]
    flows: Sequence[Definition]
    opening: Sequence[tuple[str, Any]] = ()
    schedules: Sequence[Schedule] = field(default=(), kw_only=True)
    allow: Collection[str] = field(default=(), kw_only=True)
    invariants: Sequence[Callable[[Any], object]] = field(default=(), kw_only=True)
    by_service: Mapping[str, Participant] = field(init=False)
    # The newest version of each flow, by name.
    by_flow: Mapping[str, Definition] = field(init=False, repr=False)
    _decimals: AppDecimals = field(init=False, repr=False, default_factory=AppDecimals)
    _raytx_collects: bool = field(init=False, repr=False, default_factory=bool)
    _raytx_decider: str = field(init=False, repr=False, default="")
    _raytx_module: str = field(init=False, repr=False, default="")

    def __init__(
        self,
        services: Sequence[Participant] | None = None,
        flows: Sequence[Definition] | None = None,
        opening: Sequence[tuple[str, Any]] = (),
        *,
        extra_services: Sequence[Participant] = (),
        schedules: Sequence[Schedule] = (),
        allow: Collection[str] = (),
        invariants: Sequence[Callable[[Any], object]] = (),
    ) -> None:
        given: dict[str, object] = {"_raytx_collects": services is None}
        if services is None:
            services, flows = _collected(flows, extra_services)
        elif extra_services:
            problem = "`services` is already a complete list: add them to it, or leave it out"
            raise DefiniteError(ErrorCode.SERVICE_DEFINITION, f"extra_services: {problem}")
        given |= {"services": _with_one_turns(services, flows), "flows": flows}
        given |= {"opening": opening, "schedules": schedules, "_decimals": AppDecimals()}
        given |= {"allow": allow, "invariants": invariants}
        for name, value in given.items():
            object.__setattr__(self, name, value)
        self.__post_init__()

    def __post_init__(self) -> None:
        note_app_file(sys._getframe(2).f_code.co_filename)  # noqa: SLF001 - the caller of `App`
        _check_members("services", "operations", self.services, ErrorCode.SERVICE_DEFINITION)
        _check_flows("flows", self.flows)
        for service in self.services:
            # This raises if the service's `__init__` has not called `super().__init__()`.
            service.operations()
        by_service = {service.name: service for service in self.services}
        if len(by_service) != len(self.services):
            [(twice, _)] = Counter(service.name for service in self.services).most_common(1)
            raise DefiniteError(
                ErrorCode.SERVICE_DEFINITION,
                f"two services of the app share a name: rename one, or create {twice!r} only once",
            )
        object.__setattr__(self, "by_service", by_service)
        known: set[tuple[str, int]] = set()
        for flow in self.flows:
            if (flow.name, flow.version) in known:
                raise DefiniteError(
                    ErrorCode.SAGA_DEFINITION,
                    f"{named(flow)} version {flow.version} is defined twice",
                )
            known.add((flow.name, flow.version))
            for step in flow.steps:
                self._check_step(flow, step)
            self._check_locks(flow)
            if isinstance(flow, Flow):
                self._check_flow(flow)
        object.__setattr__(self, "by_flow", newest(self.flows))
        for flow in self.flows:
            versions = (version.input for version in self.flows if version.name == flow.name)
            flow.other_inputs.update(version for version in versions if version is not flow.input)
            note_import_of(flow.input)
        self._check_schedules()
        check_allow(self.allow, _owners(self.services, self.flows))
        check_invariants(self.invariants)
        for service in self.services:
            check_attributes(service, rules_of(self, service.name))
        for name, database in self.databases.items():
            database.raytx_check_level(flows_across_stores(self, name))
        object.__setattr__(self, "_raytx_decider", _only_database(self))
        object.__setattr__(self, "_raytx_module", importing_module())

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        """Travel to a Ray task by name, as a class does. Services may hold sockets or passwords."""
        path = portable_path(self)
        return (load_app, (path,)) if path else object.__reduce_ex__(self, protocol)

    @property
    def serializable(self) -> frozenset[str]:
        """The names of the serializable services, whose steps take locks."""
        return frozenset(service.name for service in self.services if service.raytx_kind.locks)

    @property
    def databases(self) -> Mapping[str, Any]:
        """Each `DatabaseService`, by name."""
        return {
            service.name: service
            for service in self.services
            if service.raytx_kind is ServiceKind.DATABASE
        }

    @property
    def web_services(self) -> Mapping[str, Any]:
        """Each `WebService`, by name."""
        return {name: one for name, one in self.databases.items() if one.raytx_prepares_early}

    @property
    def deciders(self) -> tuple[tuple[str, str], ...]:
        """The pairs (flow name, service name) of the flows with a database that commits last."""
        pairs = {(flow.name, decider_of(flow, self._raytx_decider)) for flow in self.flows}
        return tuple(sorted(pair for pair in pairs if pair[1]))

    @property
    def saga_names(self) -> set[str]:
        """The names of the flows."""
        return {flow.name for flow in self.flows}

    def flow_named(self, name: str, version: int | None = None) -> Definition:
        """Return the named flow in the given version, or in its newest version by default.

        Raises:
            DefiniteError: E_UNKNOWN_SAGA.
        """
        found = [s for s in flows_of(self) if s.name == name and version in (None, s.version)]
        if not found:
            known = ", ".join(sorted({s.name for s in self.flows}))
            which = name if version is None else f"{name} version {version}"
            raise DefiniteError(
                ErrorCode.UNKNOWN_SAGA, f"flow: this app has no flow {which!r}; it has {known}"
            )
        return max(found, key=lambda s: s.version)

    def opening_inputs(self) -> list[tuple[Definition, BaseModel]]:
        """Return the checked inputs of the seed data, each with its flow.

        Raises:
            DefiniteError: E_SAGA_DEFINITION, saying which entry of `opening` is wrong and why.
        """
        found = []
        for number, entry in enumerate(self.opening):
            try:
                name, data = entry
                flow = self.flow_named(name)
                found.append((flow, flow.validate_input(data)))
            except (DefiniteError, TypeError, ValueError) as error:
                text = (
                    error.message
                    if isinstance(error, DefiniteError)
                    else "write (flow name, input)"
                )
                raise DefiniteError(
                    ErrorCode.SAGA_DEFINITION, f"the app's opening transaction {number}: {text}"
                ) from None
        return found

    def _check_schedules(self) -> None:
        _check_members("schedules", "cron", self.schedules, ErrorCode.SAGA_DEFINITION)
        names = [schedule.name for schedule in self.schedules]
        for schedule in self.schedules:
            if names.count(schedule.name) > 1:
                problem = "two schedules have this name: rename one"
            elif schedule.flow_name not in self.by_flow:
                problem = f"flow {schedule.flow_name!r} is not in the app: "
                problem += how_to_list(schedule.flow)
            else:
                continue
            raise DefiniteError(ErrorCode.SAGA_DEFINITION, f"schedule {schedule.name!r}: {problem}")

    def _check_step(self, flow: Definition, step: Step) -> None:
        where = f"{named(flow)}, step {step.name!r}"
        service = self.by_service.get(step.service)
        if service is None:
            remedy = ": add it to App(extra_services=...)" if collects_services(self) else ""
            raise DefiniteError(
                ErrorCode.SAGA_DEFINITION,
                f"{where}: service {step.service!r} is not in the app{remedy}",
            )
        prepares = service.operations().get(step.operation)
        if prepares is None:
            raise DefiniteError(
                ErrorCode.SAGA_DEFINITION,
                f"{where}: service {step.service!r} has no operation {step.operation!r}",
            )
        if service.raytx_kind.locks and step.is_performed:
            when = "after_commit" if step.after_commit else "after_abort"
            raise DefiniteError(
                ErrorCode.SAGA_DEFINITION,
                f"{where}: {step.service!r} is serializable, so it cannot run a step after the "
                f"decision: remove {when}=True, or use a Service with a perform_ method",
            )
        if kind := _kind_only_for_flows(service):
            raise DefiniteError(
                ErrorCode.SAGA_DEFINITION,
                f"{where}: {step.service!r} is a {kind}, which only flows can use: write "
                "the saga as a Flow",
            )
        if prepares == step.is_performed:
            needs = "perform" if step.is_performed else "prepare, commit and rollback"
            raise DefiniteError(
                ErrorCode.SAGA_DEFINITION,
                f"{where}: operation {step.operation!r} of {step.service!r} must have {needs}",
            )
        if not (step.compensation or step.is_performed or service.raytx_kind.locks):
            raise DefiniteError(
                ErrorCode.SAGA_DEFINITION,
                f"{where} has neither a compensation nor after_commit=True: name what undoes it, "
                'as in compensation="release"',
            )
        if operation := getattr(service, "bound", {}).get(step.operation):
            step.targets.add(operation.request_codec)

    def _check_locks(self, flow: Definition) -> None:
        """Refuse a flow in which a restart after a wound would have to undo a compensating step."""
        plan = lock_plan(flow, self.serializable)
        for step in flow.prepares:
            if step.name in plan.locking and (between := plan.gated & flow.ancestors[step.name]):
                name = min(between)
                raise DefiniteError(
                    ErrorCode.SAGA_DEFINITION,
                    f"{named(flow)}: step {name!r} at {flow.by_name[name].service!r} runs "
                    f"between the locking steps {min(plan.locking & flow.ancestors[name])!r} and "
                    f"{step.name!r}. A lock conflict restarts the locking steps, but cannot undo "
                    f"{name!r}. Change the steps' `after` lists so that {name!r} runs either "
                    "before or after all steps at serializable services",
                )

    def _check_flow(self, flow: Flow) -> None:
        for service in flow.services:
            deployed = self.by_service.get(service.name)
            if deployed is None:
                problem = "is not in the app: add it to App(services=...)"
            elif lacking := {child.name for child in flows_run_by(deployed)} - self.saga_names:
                problem = f"runs the flow {min(lacking)!r}: add that to App(flows=...)"
            elif flows_run_by(deployed) and flow.name in _subflow_children(self):
                problem = (
                    "is a Subflow, which the `do` or `undo` of a subflow cannot use: call its "
                    "function directly, or run the two subflows one after the other"
                )
            elif deployed.raytx_kind is not service.raytx_kind or any(
                deployed.operations().get(name) != operation.prepares
                for name, operation in service.bound.items()
            ):
                problem = (
                    "differs from the app's service of that name: pass the same service object to "
                    "the Flow and the App"
                )
            else:
                continue
            raise DefiniteError(
                ErrorCode.SAGA_DEFINITION, f"flow {flow.name!r}: service {service.name!r} {problem}"
            )


def _collected(listed: Any, extra_services: Any) -> tuple[list[Any], list[Definition]]:
    """Return the services and flows that these need, with the listed flows first."""
    _check_flows("flows", listed)
    _check_members("extra_services", "raytx_kind", extra_services, ErrorCode.SERVICE_DEFINITION)
    services = dict[int, Any]()
    flows = list(listed)

    def add(service: object) -> None:
        services[id(service)] = service
        flows.extend(child for child in flows_run_by(service) if child not in flows)

    for service in extra_services:
        add(service)
    # The loop also reaches the flows that it appends.
    for flow in flows:
        if isinstance(flow, Flow):
            for service in flow.services:
                add(service)
    return list(services.values()), flows


def _kind_only_for_flows(service: Any) -> str:
    """Return the name of a service's class if a `Saga` cannot use it, or ""."""
    if service.name == TURNS:
        return "Turns"
    if flows_run_by(service):
        return "Subflow"
    return "DatabaseService" if service.raytx_kind is ServiceKind.DATABASE else ""


def _with_one_turns(services: Any, flows: Any) -> Any:
    """All instances of `Turns` are one service, which only the flows need to list."""
    if not (isinstance(services, Collection) and isinstance(flows, Collection)):
        return services
    used = [service for flow in flows if isinstance(flow, Flow) for service in flow.services]
    turns = [service for service in (*services, *used) if getattr(service, "name", "") == TURNS]
    others = [service for service in services if getattr(service, "name", "") != TURNS]
    return [*others, turns[0]] if turns else services


def _check_flows(what: str, flows: object) -> None:
    members = flows if isinstance(flows, Collection) else ()
    for one in members:
        if isinstance(one, Definition) and one.name == BATCH.name:
            problem = "this name belongs to the flow that runs batches: choose another"
            raise DefiniteError(ErrorCode.SAGA_DEFINITION, f"{named(one)}: {problem}")
        # A decorator above `Flow.define` may have copied the flow's attributes to its wrapper.
        if inspect.iscoroutinefunction(one) or (inspect.isfunction(one) and hasattr(one, "steps")):
            raise DefiniteError(
                ErrorCode.SAGA_DEFINITION,
                f"app: {getattr(one, '__name__', one)} is a function, not a flow: put {DECORATOR} "
                "above it, and above any other decorator",
                field="app",
            )
    _check_members(what, "steps", flows, ErrorCode.SAGA_DEFINITION)


def _only_database(app: App) -> str:
    """Name the app's only database with `transact_` steps, unless that must prepare them."""
    found = [service for service in app.databases.values() if has_locking_steps(service)]
    return str(found[0].name) if len(found) == 1 and not found[0].raytx_needs_votes else ""


def _subflow_children(app: App) -> set[str]:
    return {child.name for service in app.services for child in flows_run_by(service)}


def _owners(services: Sequence[Participant], flows: Sequence[Definition]) -> OwnerNames:
    return {
        HazardScope.SERVICE: {service.name for service in services},
        HazardScope.FLOW: {flow.name for flow in flows},
    }


def _reduce_flow(flow: Flow) -> Any:
    """Let a flow travel with its app's name too, because a flow refers to its services."""
    # Ray copies a script's classes, and a flow of the script must keep using those copies.
    is_in_script = getattr(flow.run, "__module__", "") in SCRIPT_NAMES
    if is_in_script and _pickler_copies_code():
        return flow.__reduce_ex__(2)
    if not is_in_script:
        for _, _, app in module_variables():
            if type(app) is App and any(one is flow for one in app.flows) and portable_path(app):
                return App.flow_named, (app, flow.name, flow.version)
    # The function's name may now stand for the flow, and generated models have no name at all.
    home = sys.modules.get(getattr(flow.run, "__module__", ""))
    for name, value in list(getattr(home, "__dict__", {}).items()):
        if value is flow:
            return pkgutil.resolve_name, (f"{flow.run.__module__}:{name}",)
    return flow.__reduce_ex__(2)


def _pickler_copies_code() -> bool:
    """Whether cloudpickle is at work. Python's own pickler can only refer to code by its name."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
    return any("cloudpickle" in module for module in modules)


copyreg.pickle(Flow, _reduce_flow)
copyreg.pickle(DefinedFlow, _reduce_flow)


def _check_members(what: str, part: str, members: Any, code: ErrorCode) -> None:
    """Check that a value is a list of instances with the attribute `part`.

    The error message suggests how to fix the list.

    Raises:
        DefiniteError: with the code given.
    """
    if hasattr(members, part) or not isinstance(members, Collection):
        raise DefiniteError(
            code,
            f"app: `{what}` must be a list: write {what}=[...]; got a {type(members).__name__}",
            field="app",
        )
    for member in members:
        if isinstance(member, type):
            name = member.__name__
            raise DefiniteError(
                code,
                f"app: `{what}` contains the class {name}, not an instance: write {name}(...)",
                field="app",
            )
        if not hasattr(member, part):
            text = (
                f"function {member.__name__}: call it"
                if hasattr(member, "__code__")
                else type(member).__name__
            )
            raise DefiniteError(code, f"app: {what} has a {text}", field="app")


def load_app(path: str) -> App:
    """Import an app by `package.module:attribute`.

    From now on, handlers, builders and validators run under the decimal context that the app's
    module has set.

    Raises:
        DefiniteError: E_CONFIG, saying what could not be found.
    """
    if not path:
        raise not_importable()
    import_deployed_first()
    module_name, _, attribute = path.partition(":")
    before = app_module_being_loaded()
    _loading.module = module_name
    try:
        found: object = app_of_script(path)
        is_first_import = module_name not in sys.modules
        was_untouched = AppDecimals.is_untouched()
        found = found or call_with_app_loop(
            lambda: getattr(import_with_django(module_name, _module), attribute)
        )
    except DefiniteError:
        # Errors in flow and service definitions already explain the problem.
        raise
    except Exception as error:
        if failed_in_app(error):
            text = f"app: {path!r} fails when it is imported: {describe_failure(error)}"
            raise config_error(text, "app") from error
        raise config_error(
            f"app: {import_error_message(path, error, 'package.module:app')}", "app"
        ) from None
    finally:
        _loading.module = before
    if not isinstance(found, App):
        raise config_error(f"app: {path!r} is a {type(found).__name__}, not a raytx.App", "app")
    note_app_module(module_name)
    decimals = decimals_of(found)
    if is_first_import:
        decimals.note_import(began_untouched=was_untouched)
    use_decimal_context(decimals.known or without_flags(decimals.live))
    return found


def app_of_script(path: str) -> App | None:
    """Return the app at an import path if the running script is that module, and has defined it.

    The script then also gets the module's name. An import under that name would otherwise run the
    script again, and define each of its classes a second time.
    """
    (module, _, attribute) = path.partition(":")
    main = sys.modules[MAIN]
    found = getattr(main, attribute, None)
    if not isinstance(found, App) or not _is_file_of(module, main):
        return None
    sys.modules.setdefault(module, main)
    return found


def _is_file_of(name: str, main: ModuleType) -> bool:
    if sys.modules.get(name) is main:
        return True
    with suppress(ImportError, ValueError, OSError):
        origin = getattr(importlib.util.find_spec(name), "origin", None)
        file = getattr(main, "__file__", None)
        return bool(origin and file and Path(origin).samefile(file))
    return False


def not_importable() -> DefiniteError:
    return config_error(
        "app: this deployment's app was defined in a notebook, a function or a script without "
        '`if __name__ == "__main__":`, so other programs cannot import it: use the program that '
        "defines the app, or move the app to the top level of a module and write its path as "
        "package.module:attribute",
        "app",
    )


def flows_of(app: App) -> list[Definition]:
    """Return everything that an app's shards can run: its flows, and the flow of batches."""
    return [*app.flows, BATCH]


def rules_of(app: App, owner: str = "") -> HazardRules:
    """Return the hazards that an app refuses or allows for a service, a flow or its clients."""
    return HazardRules.of(app.allow, owner)


def default_decider_of(app: App) -> str:
    """Name the database that commits last even if it does not say so, or return ""."""
    return app._raytx_decider  # noqa: SLF001 - a class of this module


def needs_votes(app: App, name: str) -> bool:
    """Whether one of an app's databases needs prepared transactions."""
    service = app.databases[name]
    is_decider = commits_last(service) or name == default_decider_of(app)
    return has_locking_steps(service) and not is_decider


def flows_across_stores(app: App, service: str) -> list[Definition]:
    """Return the flows whose `transact_` steps may run at this service and at another one."""
    return [flow for flow in app.flows if service in stores_of(flow) and len(stores_of(flow)) > 1]


def listed_flow(app: App, flow: Definition | str) -> Definition:
    """Like `App.flow_named`, but E_UNKNOWN_SAGA says how to add a flow object to the app."""
    try:
        return app.flow_named(flow.name if isinstance(flow, Definition) else flow)
    except DefiniteError as error:
        if isinstance(flow, Definition) and error.code == ErrorCode.UNKNOWN_SAGA:
            raise DefiniteError(error.code, f"{error.message}; {how_to_list(flow)}") from None
        raise


def collects_services(app: App) -> bool:
    return app._raytx_collects  # noqa: SLF001 - a class of this module


def variant_of(app: App, **changes: Any) -> App:
    """Copy an app for a test. What remains keeps its allowed hazards, and its way to commit."""
    owners = _owners(changes.get("services", app.services), changes.get("flows", app.flows))
    variant = replace(app, allow=allowed_among(app.allow, owners), **changes)
    object.__setattr__(variant, "_raytx_decider", default_decider_of(app))
    return variant


def decimals_of(app: App) -> AppDecimals:
    return app._decimals  # noqa: SLF001 - a class of this module


def app_module_being_loaded() -> str:
    """Return the module from which this thread is importing an app, or "" if there is none."""
    return getattr(_loading, "module", "")


_loading = threading.local()


def same_app(one: str, other: str) -> bool:
    """Return whether two import paths name the same app.

    A deployment may be recorded under a module that merely imports its app, so this may import
    both modules.
    """
    if one == other:
        return True
    found = _app_at(one)
    return found is not None and found is _app_at(other)


def imported_app(path: str) -> App | None:
    """Return the app at an import path, if this process has imported its module."""
    module, _, attribute = path.partition(":")
    found = getattr(sys.modules.get(module), attribute, None)
    return found if isinstance(found, App) else None


def is_imported(path: str) -> bool:
    """Return whether this process has imported the module of an import path, or runs it."""
    module = path.partition(":")[0]
    return _current(module) in sys.modules or module in sys.modules or bool(app_of_script(path))


def _app_at(path: str) -> App | None:
    with suppress(Exception, SystemExit):
        return imported_app(path) or load_app(path)
    return None


def _module(name: str) -> ModuleType:
    """Import a module by its name.

    Data may name one of raytx's example apps by a module that has moved, such as `actors.orders`.
    """
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError:
        if _current(name) == name:
            raise
        return importlib.import_module(_current(name))


def _current(name: str) -> str:
    return current_name(name) if name.partition(".")[0] in {*OLD_NAMES, "raytx"} else name
