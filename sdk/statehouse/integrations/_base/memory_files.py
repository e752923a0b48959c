"""Where Anthropic's memory tool stores its files. `forget` uses this without that library."""

from typing import Final

MEMORY_FILES: Final = "/memories/"
"""The prefix of the keys of the files."""
