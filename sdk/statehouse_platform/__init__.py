"""What the client and the server share below the protocol: system calls, and libraries' files.

Where Linux, macOS and Windows differ, a function tests for the feature that it needs, never for the
name of the system. The tests can therefore simulate another system by adding and removing names in
the standard library.
"""

from importlib.util import find_spec
from typing import Final

IS_POSIX: Final = find_spec("fcntl") is not None
"""False on Windows, where the client runs and a node does not."""

NODE_NEEDS_POSIX: Final = (
    "a Statehouse node does not run on Windows; run it in WSL or in a container, and connect to"
    " its host:port"
)
