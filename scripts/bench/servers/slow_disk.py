"""A slower disk, like a network volume: a preloaded library delays every sync of a process.

It needs Linux and a C compiler.
"""

import shutil
import subprocess
from pathlib import Path
from typing import Final

SYNC_DELAY_MS: Final = 2

_SOURCE: Final = """
#include <sys/syscall.h>
#include <unistd.h>
int fsync(int file) { usleep(DELAY_US); return syscall(SYS_fsync, file); }
int fdatasync(int file) { usleep(DELAY_US); return syscall(SYS_fdatasync, file); }
"""


def is_available() -> bool:
    return shutil.which("cc") is not None


def build(directory: Path) -> dict[str, str]:
    """Compile the library into a directory, and return the environment variables that load it."""
    library = directory / "slow_disk.so"
    command = ["cc", "-shared", "-fPIC", f"-DDELAY_US={SYNC_DELAY_MS * 1000}", "-o", library]
    subprocess.run([*command, "-x", "c", "-"], input=_SOURCE, text=True, check=True)
    library.chmod(0o755)  # PostgreSQL may run as another user.
    return {"LD_PRELOAD": str(library)}
