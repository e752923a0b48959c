"""The feature levels whose data this release can apply, back up and restore.

The server's `core/feature_levels.py` says what each level changes.
"""

from typing import Final

FEATURE_LEVEL: Final = 8
"""The highest feature level that this release supports."""

OLDEST_RELEASE_LEVEL: Final = 2
"""The level of 0.4.0, the oldest release whose data and nodes this one supports."""
