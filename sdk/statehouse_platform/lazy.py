"""`cached_property` for objects that last one request.

That of Python 3.11 takes a lock which all instances share, and so costs several times as much as
that of later versions. Like those, this one may compute a value twice if threads race.
"""

import functools
import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING or sys.version_info >= (3, 12):
    from functools import cached_property as cached_property
else:

    class cached_property(functools.cached_property):
        def __get__(self, instance: Any, owner: Any = None) -> Any:
            if instance is None:
                return self
            value = vars(instance)[self.attrname] = self.func(instance)
            return value
