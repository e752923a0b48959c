"""The request header that selects the node that serves a v2 call.

Without the header, a follower forwards commits, linearizable reads and membership changes to the
leader, and serves other calls itself. It does not forward `Exchange`, which may carry both kinds.
"""

from typing import Final

HEADER: Final = "statehouse-route"

LOCAL: Final = "local"
"""Do not forward. A follower rejects a call that needs the leader with NOT_LEADER."""

LEADER: Final = "leader"
"""The leader serves the call, whatever its method."""

MEMBER: Final = "member "
"""Followed by a member's client address: that member serves the call."""

FORWARDED: Final = "forwarded "
"""Followed by the UUID of the node that must serve the call. It is not forwarded again."""
