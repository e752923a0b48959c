"""Another import path for the memory service of `statehouse.integrations.google_adk`."""

from statehouse.integrations.google_adk import StatehouseMemoryService

__all__ = ["StatehouseMemoryService"]
