"""Keeps git from committing a data directory by accident, in part, or with changed bytes."""

import os
from typing import Final

from statehouse_cluster.disk.files import write_durably
from statehouse_cluster.disk.identity import DataDirectory

# Negations alone would override a project's own `data/*`, and commit what it meant to leave out.
_IGNORE: Final = b"""\
# Written by Statehouse. The data is usable only as a whole, so no other rule applies here.
!*
/LOCK
/local/
/incoming/
/outgoing/
/secure/
# To commit the data, delete the next line. Git keeps it even after you erase it in Statehouse.
*
"""
_ATTRIBUTES: Final = b"""\
# Written by Statehouse. Git must not convert or merge these files.
* binary -eol -filter -ident !working-tree-encoding
"""
FILES: Final = {".gitignore": _IGNORE, ".gitattributes": _ATTRIBUTES}


def write_rules(directory: DataDirectory) -> None:
    """Create the files that are missing. Existing ones belong to the user."""
    for name, content in FILES.items():
        if not os.path.lexists(directory.path / name):
            write_durably(directory.files, directory.path / name, content)
