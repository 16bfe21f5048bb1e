"""Imports the app in a new worker of a private head: Ray imports this module before any actor.

This is the only time when the worker runs Python in its main thread without an event loop. The app
needs that for calls such as `signal.signal`.
"""

import os
from contextlib import suppress

from raytx.orchestrator.deploy.supervisor.ray_environment import PRELOADED_APP
from raytx.orchestrator.runtime.app import load_app

# If the import raised here, Ray would silently replace the worker. The actor reports the error when
# it imports the app again.
with suppress(BaseException):
    load_app(os.environ[PRELOADED_APP])
