"""The middleware's constructor, which chooses between WSGI and ASGI."""

# ruff: noqa: PLC0415 - an app has only one of the ORMs

import inspect
from annotationlib import Format
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from .asgi import AsgiEndpoint, names_around
from .callbacks import hold_background_tasks
from .database import Database, as_list
from .envelope import BYTES_MAX, DURATION_MS_MAX, PATH, Secrets
from .lending.escapes import watch_engines
from .lending.watched_threads import watch_threads
from .participant import Participant
from .reception import Reception
from .wsgi import serve_wsgi

_WRAPPERS_MAX: Final = 16


class Join:
    """Wraps a WSGI or ASGI app, so that a flow's requests commit or roll back with the flow.

    The middleware answers `POST /_raytx/v1`, and passes every other request to the app. Reading
    or assigning an attribute reaches the app. With FastAPI or Starlette, write
    `app.add_middleware(Join, ..., whole_app=True)`, in any position.

    Args:
        app: the WSGI or ASGI app.
        secret: the secret that raytx signs with. During a rotation, give both in a list, or
            separated by a space.
        engine: the app's SQLAlchemy Engine or AsyncEngine, or a function that returns it. For a
            Flask app, the function runs in the app's context. If the app reads from replicas, give
            a list that begins with the primary.
        alias: for Django, the key in `DATABASES`, or such a list of keys. Give either this or
            `engine`.
        whole_app: matters only with `add_middleware`. If True, a flow's requests pass through all
            of the app's middlewares. If False, they skip those that are added after this one, which
            see a request to `/_raytx/v1` instead. If you leave it out, they skip them too, which
            is the hazard `skipped_middleware`.
        bytes_max: the largest size of a call's encoded requests, and also of its responses.
        duration_ms_max: the longest time that a call may take, whatever raytx asks for.

    Raises:
        TypeError, ValueError: an argument is missing or cannot be used. SQLite is accepted for the
            app's own tests, but cannot take part in a flow.
    """

    def __new__(cls, app: Any, **_: Any) -> Join:  # noqa: PYI034 - it returns a subclass
        """Choose a subclass, because servers recognize ASGI by an `async def __call__`."""
        return super().__new__(_AsgiJoin if _is_asgi(app) else _WsgiJoin)

    def __init__(
        self,
        app: Any,
        *,
        secret: str | list[str] | tuple[str, ...],
        engine: Any = None,
        alias: str | list[str] | tuple[str, ...] | None = None,
        whole_app: bool | None = None,
        bytes_max: int = BYTES_MAX,
        duration_ms_max: int = DURATION_MS_MAX,
    ) -> None:
        for name, value in (("bytes_max", bytes_max), ("duration_ms_max", duration_ms_max)):
            if type(value) is not int or value < 1:
                raise ValueError(f"Join: `{name}` must be a positive integer, not {value!r}")
        if not isinstance(whole_app, bool | None):
            raise TypeError(f"Join: `whole_app` must be True or False, not {whole_app!r}")
        self._app = app
        self._reception = Reception(Secrets(secret), bytes_max)
        database = _database(app, engine, alias)
        self._participant = Participant(database, self._reception, duration_ms_max)
        self._wsgi = partial(serve_wsgi, app, self._reception, self._participant)
        self._asgi = AsgiEndpoint(
            app,
            self._reception,
            self._participant,
            database,
            is_django=engine is None,
            whole_app=whole_app,
            outer_names=partial(names_around, Join),
        )
        watch_threads()
        watch_engines()
        hold_background_tasks()

    def __getattr__(self, name: str) -> Any:
        # Servers recognize an app's interface by special and private attributes.
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._app, name)

    def __setattr__(self, name: str, value: object) -> None:
        if self._is_own(name):
            super().__setattr__(name, value)
        else:
            setattr(self._app, name, value)

    def __delattr__(self, name: str) -> None:
        if self._is_own(name):
            super().__delattr__(name)
        else:
            delattr(self._app, name)

    def close(self) -> None:
        """Wait for the callbacks that are held back, and close the middleware's connections.

        A server's graceful shutdown does this by itself. Do not call it on the app's event loop.
        """
        self._participant.close()

    def _is_own(self, name: str) -> bool:
        if name.startswith("_") or hasattr(Join, name) or inspect.ismethod(self._app):
            return True
        # An app with slots takes no new attributes.
        return not (hasattr(self._app, "__dict__") or hasattr(type(self._app), name))

    if TYPE_CHECKING:

        def __call__(self, *arguments: Any) -> Any: ...


class _WsgiJoin(Join):
    def __call__(self, environ: Any, start_response: Any) -> Any:
        if environ.get("PATH_INFO") != PATH:
            return self._app(environ, start_response)
        return self._wsgi(environ, start_response)


class _AsgiJoin(Join):
    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        await self._asgi.handle(scope, receive, send)


def _is_asgi(app: Any) -> bool:
    if not callable(app):
        raise TypeError(f"Join: `app` must be a WSGI or ASGI app, not a {type(app).__name__}")
    if any(map(inspect.iscoroutinefunction, (app, type(app).__call__))):
        return True
    # An ASGI app may also be a plain function that returns a coroutine.
    try:
        inspect.signature(app, annotation_format=Format.FORWARDREF).bind(
            "environ", "start_response"
        )
    except TypeError:
        return True
    return False


def _in_flask_context(engine: Any, app: Any) -> Any:
    """Flask-SQLAlchemy's `db.engine` needs the app's context, which only a request would enter."""
    flask = _flask_of(app) if callable(engine) else None
    if flask is None:
        return engine

    def find() -> Any:
        with flask.app_context():
            return engine()

    return find


def _flask_of(app: Any) -> Any:
    """Look behind middlewares too, which by Werkzeug's convention keep the next one as `app`."""
    for _ in range(_WRAPPERS_MAX):
        app = getattr(app, "__self__", app)
        # Quart's app has an `app_context` too, but it is asynchronous.
        if hasattr(app, "app_context") and hasattr(app, "wsgi_app"):
            return app
        app = getattr(app, "app", None)
    return None


def _database(app: Any, engine: Any, alias: object) -> Database:
    given = as_list(engine if alias is None else alias)
    if (engine is None) == (alias is None) or not given:
        raise TypeError(
            'Join needs either `engine` for SQLAlchemy, or `alias="default"` for Django'
        )
    if alias is not None:
        from .django_alias import DjangoAlias

        return DjangoAlias(given)
    from sqlalchemy import __version__ as version

    if version.startswith(("0.", "1.")):
        raise ImportError(f"Join needs SQLAlchemy 2, but {version} is installed: upgrade it")
    from .sqlalchemy_engine import SqlAlchemyEngine

    return SqlAlchemyEngine([_in_flask_context(one, app) for one in given], is_asgi=_is_asgi(app))
