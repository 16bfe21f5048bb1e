"""The module `orchestrator.app` of 0.1.0 (commit f2b2a6e), whose names are now in two modules."""

from raytx.orchestrator.application.app import App, load_app
from raytx.orchestrator.application.participant import LedgerRow, ServiceAudit

__all__ = ["App", "LedgerRow", "ServiceAudit", "load_app"]
