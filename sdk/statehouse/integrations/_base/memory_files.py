"""Where Anthropic's memory tool stores its files. `forget` uses this without that library."""

from typing import Final

MEMORY_FILES: Final = "/memories/"
"""The prefix of the keys of the files."""
DEFAULT_MEMORY_AGENT: Final = "memory"
"""The agent of the files, unless the application names another."""
MEMORY_FILES_LAYOUT: Final = "memory-files"
"""The `LAYOUT` of an agent whose files were written without a user, by which `forget` counts it."""
