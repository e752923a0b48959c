"""Sessions for the OpenAI Agents SDK."""

from typing import TYPE_CHECKING

from statehouse.integrations._base.exports import lazy_exports

if TYPE_CHECKING:
    from statehouse.integrations.openai_agents.session import StatehouseSession
else:
    __getattr__ = lazy_exports(__name__, "openai-agents", StatehouseSession="session")

__all__ = ["StatehouseSession"]
