"""Result types. Most are exported by `statehouse`; the change records only here."""

from statehouse.models.auth import RevocationChange, RoleChange, UserChange
from statehouse.models.events import (
    AttributesChange,
    CursorChange,
    ErasureChange,
    ForkChange,
    LabelChange,
    LeaseChange,
    RemovalChange,
    RuleChange,
    SystemChange,
)

__all__ = [
    "AttributesChange",
    "CursorChange",
    "ErasureChange",
    "ForkChange",
    "LabelChange",
    "LeaseChange",
    "RemovalChange",
    "RevocationChange",
    "RoleChange",
    "RuleChange",
    "SystemChange",
    "UserChange",
]
