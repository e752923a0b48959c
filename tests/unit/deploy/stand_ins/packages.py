"""A stand-in for installing deploy/requirements.lock, which needs no package index.

The development lock pins the same versions, so their files are linked from this environment.
scripts/tools/check_wheels runs the real `pip` commands.
"""

import re
import sysconfig
import venv
from importlib.metadata import distribution
from pathlib import Path

from packaging.requirements import Requirement

from tests.chaos.sandbox import ROOT

SOURCES = ("sdk", "cluster", "statehouse")


def install(directory: Path) -> None:
    """Create a virtual environment with this checkout, the locked packages and nothing else."""
    venv.create(directory, symlinks=True)
    site = Path(sysconfig.get_path("purelib", "venv", {"base": directory}))
    lock = (ROOT / "deploy/requirements.lock").read_text()
    for requirement in map(Requirement, re.findall(r"^(\w.*) \\$", lock, re.MULTILINE)):
        if requirement.marker is None or requirement.marker.evaluate():
            package = distribution(requirement.name)
            for name in {file.parts[0] for file in package.files} - {"..", "__pycache__"}:
                if not (site / name).exists():
                    (site / name).symlink_to(package.locate_file(name))
    (site / "statehouse.pth").write_text("\n".join(str(ROOT / source) for source in SOURCES))
    for name in ("statehouse-client", "statehouse-server"):
        for script in distribution(name).entry_points.select(group="console_scripts"):
            (directory / "bin" / script.name).write_text(
                f"#!/opt/statehouse/bin/python\nfrom {script.module} import {script.attr}\n"
                f"raise SystemExit({script.attr}())\n"
            )
            (directory / "bin" / script.name).chmod(0o755)
