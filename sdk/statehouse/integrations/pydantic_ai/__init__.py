"""A conversation store for Pydantic AI."""

from typing import TYPE_CHECKING

from statehouse.integrations._base.exports import lazy_exports

if TYPE_CHECKING:
    from statehouse.integrations.pydantic_ai.store import StatehouseConversationStore
else:
    __getattr__ = lazy_exports(__name__, "pydantic-ai", StatehouseConversationStore="store")

__all__ = ["StatehouseConversationStore"]
