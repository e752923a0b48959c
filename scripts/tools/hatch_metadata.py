"""Hatch hook that makes the server depend on the client in ./sdk and repeats the client's extras.

A plain requirement would make pip look up `statehouse-client` on a package index, where this
project does not own the name. Set STATEHOUSE_RELEASE=1 to build files for other machines: they
require the client by version, and must be installed in one command with the client's wheel.

If pip installs from a git URL, it deletes its checkout afterwards, but caches the server's wheel.
That wheel therefore requires the client by the same URL and commit, instead of by its path.

The hook also offers the dependency group `dev` as an extra, for `pip install -e ".[dev]"`.
"""

import os
import re
import subprocess
import tomllib
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from hatchling.metadata.plugin.interface import MetadataHookInterface

# pip tells a build nothing about its source. Its checkouts are in directories like these.
PIP_TEMPORARY_DIRECTORY = re.compile(r"pip-(install|req-build|wheel|download)-\w{8}")


class ClientDependency(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        if Path(self.root, "PKG-INFO").exists():
            return  # Building from an sdist: hatchling reuses the metadata recorded there.
        sdk = Path(self.root, "sdk")
        client = tomllib.loads((sdk / "pyproject.toml").read_text("utf-8"))["project"]
        # A Dockerfile may use the same name for the version or commit that it installs.
        is_release = os.environ.get("STATEHOUSE_RELEASE") == "1"
        source = f"=={metadata['version']}" if is_release else f" @ {_client_url(sdk)}"
        metadata["dependencies"] = [
            f"{client['name']}[certs,console,serve]{source}",
            *self.config["dependencies"],
        ]
        server = tomllib.loads(Path(self.root, "pyproject.toml").read_text("utf-8"))
        dev = _requirements(server["dependency-groups"], "dev")
        metadata["optional-dependencies"] = client["optional-dependencies"] | {"dev": dev}


def _client_url(sdk: Path) -> str:
    root = sdk.parent
    is_temporary = any(PIP_TEMPORARY_DIRECTORY.fullmatch(path.name) for path in (root, root.parent))
    if not (is_temporary and (root / ".git").exists()):
        return sdk.as_uri()
    origin = _git(root, "config", "--get", "remote.origin.url")
    parts = urlsplit(origin)
    # A token must not be written into the package's metadata. An SSH user is no secret.
    has_secret = parts.password or (parts.username and parts.scheme != "ssh")
    if has_secret or not parts.scheme:
        return sdk.as_uri()
    # Before 24.1, pip rejects a requirement whose git URL has no host.
    origin = origin.replace("file:///", "file://localhost/", 1)
    return f"git+{origin}@{_git(root, 'rev-parse', 'HEAD')}#subdirectory={sdk.name}"


def _git(root: Path, *arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=root, text=True).strip()


def _requirements(groups: dict[str, list[Any]], name: str) -> list[str]:
    """Return the requirements of a dependency group (PEP 735), and of those that it includes."""
    requirements = []
    for entry in groups[name]:
        if isinstance(entry, str):
            requirements.append(entry)
        else:
            requirements += _requirements(groups, entry["include-group"])
    return requirements
