"""A session store for the Claude Agent SDK."""

from typing import TYPE_CHECKING

from statehouse.integrations._base.exports import lazy_exports

if TYPE_CHECKING:
    from statehouse.integrations.claude.store import StatehouseSessionStore
else:
    __getattr__ = lazy_exports(__name__, "claude", StatehouseSessionStore="store")

__all__ = ["StatehouseSessionStore"]
