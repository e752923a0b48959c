"""Tells why this process cannot write to a path in its data directory, and the smallest cure."""

import os
import shlex
import stat
from pathlib import Path


def is_denied(path: Path) -> bool:
    """Whether a file or directory exists, but this process cannot both read and change it."""
    needed = os.R_OK | os.W_OK | (os.X_OK if os.path.isdir(path) else 0)
    # The path may be deleted between the two calls, so its existence is checked last.
    return not os.access(path, needed) and os.path.exists(path)


def cure(data: Path, denied: Path) -> str:
    """Return what an operator must do so that `denied`, in the data directory, can be written."""
    quoted = shlex.quote(str(data.absolute()))
    try:
        status, is_read_only = denied.stat(), os.statvfs(denied).f_flag & os.ST_RDONLY
    except OSError:
        # It does not exist, or cannot be reached: either way its directory is at fault.
        return cure(data, denied.parent)
    needed = stat.S_IRWXU if stat.S_ISDIR(status.st_mode) else stat.S_IRUSR | stat.S_IWUSR
    if is_read_only:
        return "its file system is read-only: check the disk, and mount it read-write"
    if status.st_uid != os.geteuid():
        return f"the user that runs the node must own all of {quoted}; run `chown -R USER {quoted}`"
    if status.st_mode & needed != needed:
        return f"run `chmod -R u+rwX {quoted}`"
    return "its owner and mode are right, so check its attributes and the host's security policy"
