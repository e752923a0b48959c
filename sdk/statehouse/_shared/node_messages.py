"""Parts of a node's error messages that `cluster status` recognizes."""

from typing import Final

NOT_ADDED: Final = "waits to be added to a cluster, and knows no users yet"
"""Such a node cannot check a token, so it answers with this instead of its status."""
