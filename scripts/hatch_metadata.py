"""Make the server depend on the client of this clone; release builds pin its version instead."""

import os
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface


class ClientDependency(MetadataHookInterface):  # type: ignore[misc]  # only a build has hatchling
    def update(self, metadata: dict[str, Any]) -> None:
        sdk = Path(self.root, "sdk")
        is_local = sdk.is_dir() and not os.environ.get("STATEHOUSE_RELEASE")
        source = f" @ {sdk.as_uri()}" if is_local else f"=={metadata['version']}"
        client = f"statehouse-client[certs,console]{source}"
        metadata["dependencies"] = [client, *self.config["dependencies"]]
