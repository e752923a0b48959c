"""The lists of stable names in stable.toml, each by the module, class or command that has them."""

import tomllib
from pathlib import Path


def _read(section) -> dict[str, list[str]]:
    document = tomllib.loads(Path(__file__).with_name("stable.toml").read_text("utf-8"))
    return {owner: names.split() for owner, names in document[section].items()}


EXPORTS = _read("exports")
MEMBERS = _read("members")
COMMANDS = _read("commands")
