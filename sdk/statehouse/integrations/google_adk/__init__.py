"""Services for Google's Agent Development Kit (ADK)."""

from typing import TYPE_CHECKING

from statehouse.integrations._base.exports import lazy_exports

if TYPE_CHECKING:
    from statehouse.integrations.google_adk.memory import StatehouseMemoryService
    from statehouse.integrations.google_adk.sessions import StatehouseSessionService
else:
    __getattr__ = lazy_exports(
        __name__,
        "google-adk",
        StatehouseMemoryService="memory",
        StatehouseSessionService="sessions",
    )

__all__ = ["StatehouseMemoryService", "StatehouseSessionService"]
