"""Hatch hook that makes the server depend on the client in ./sdk and repeats the client's extras.

A plain requirement would make pip look up `statehouse-client` on a package index, where this
project does not own the name. Set STATEHOUSE_RELEASE=1 to build files for other machines: they
require the client by version, and must be installed in one command with the client's wheel.

The hook also offers the dependency group `dev` as an extra, for `pip install -e ".[dev]"`.
"""

import os
import tomllib
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface


class ClientDependency(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        if Path(self.root, "PKG-INFO").exists():
            return  # Building from an sdist: hatchling reuses the metadata recorded there.
        sdk = Path(self.root, "sdk")
        client = tomllib.loads((sdk / "pyproject.toml").read_text("utf-8"))["project"]
        is_release = os.environ.get("STATEHOUSE_RELEASE")
        source = f"=={metadata['version']}" if is_release else f" @ {sdk.as_uri()}"
        metadata["dependencies"] = [
            f"{client['name']}[certs,console,serve]{source}",
            *self.config["dependencies"],
        ]
        server = tomllib.loads(Path(self.root, "pyproject.toml").read_text("utf-8"))
        dev = _requirements(server["dependency-groups"], "dev")
        metadata["optional-dependencies"] = client["optional-dependencies"] | {"dev": dev}


def _requirements(groups: dict[str, list[Any]], name: str) -> list[str]:
    """Return the requirements of a dependency group (PEP 735), and of those that it includes."""
    requirements = []
    for entry in groups[name]:
        if isinstance(entry, str):
            requirements.append(entry)
        else:
            requirements += _requirements(groups, entry["include-group"])
    return requirements
