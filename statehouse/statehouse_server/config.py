"""Reads a node's settings, once, at its start.

A setting comes from its flag, else its environment variable, else the TOML file, else its default;
an empty variable counts as not set. docs/configuration.md is generated from `NodeConfig`.
"""

from __future__ import annotations

import dataclasses
import re
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from statehouse_server import addresses
from statehouse_server.logs import FORMATS, LEVELS

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_OFF = frozenset({"0", "false", "no", "off"})
_ON = frozenset({"1", "true", "yes", "on"})
_SECONDS_MIN, _SECONDS_MAX = 0.1, 86_400.0


class ConfigError(Exception):
    """An invalid setting; the text names it, its source, and a remedy."""


_DEFAULT_DATA_DIR = Path("data")


def _setting(default: Any, flag: str, variable: str, text: str) -> Any:
    metadata = {"flag": flag, "variable": variable, "text": text}
    if isinstance(default, dict):
        return field(default_factory=dict, metadata=metadata)
    return field(default=default, metadata=metadata)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The settings of one node; addresses are host:port."""

    name: str = _setting(
        "n1",
        "--name",
        "STATEHOUSE_NAME",
        "The node's name in its cluster: letters, digits, dot, dash, underscore. One member "
        "at a time has it.",
    )
    listen: str = _setting(
        "127.0.0.1:50051",
        "--listen",
        "STATEHOUSE_ADDR",
        "The address clients connect to. Port 0 picks a free port.",
    )
    advertise: str = _setting(
        "",
        "--advertise",
        "STATEHOUSE_ADVERTISE",
        "The address clients are sent to, if it differs from the one this node listens on.",
    )
    peer_listen: str = _setting(
        "",
        "--peer-listen",
        "STATEHOUSE_PEER_LISTEN",
        "The address other nodes connect to. Empty: this node's address in `peers`; a node that "
        "stays alone needs none.",
    )
    peers: Mapping[str, str] = _setting(
        {},
        "--peers",
        "STATEHOUSE_PEERS",
        "Every founding member and its peer address, this node included: "
        "n1=host:port,n2=host:port,... (in the file: a table). Empty: a cluster of one.",
    )
    join: bool = _setting(
        False,
        "--join",
        "STATEHOUSE_JOIN",
        "Wait to be added to a running cluster by `statehousectl cluster add`.",
    )
    data_dir: Path = _setting(  # noqa: RUF009  # it makes a field, not a value
        _DEFAULT_DATA_DIR,
        "--data",
        "STATEHOUSE_DATA_DIR",
        "The data directory, created if missing. Each node needs its own.",
    )
    use_memory: bool = _setting(
        False,
        "--use-memory",
        "STATEHOUSE_USE_MEMORY",
        "Keep no data after the process ends: a cluster of one, for tests.",
    )
    secure: str = _setting(
        "",
        "--secure",
        "STATEHOUSE_SECURE",
        "The folder that `statehousectl cert` made for this node: only known nodes and users "
        "may connect, by TLS 1.3. Empty: a node alone that other machines can reach makes one.",
    )
    clients: str = _setting(
        "certificates",
        "--clients",
        "STATEHOUSE_CLIENTS",
        "How clients of a node with `secure` prove who they are: by certificates or by tokens.",
    )
    names: str = _setting(
        "",
        "--names",
        "STATEHOUSE_NAMES",
        "How certificates of a company's own authority name nodes and users, such as "
        "`dns:{node}.db.corp,spiffe://corp/people/{user}`. Empty: as `statehousectl cert` does.",
    )
    stale_without_leader_s: float = _setting(
        300.0,
        "--stale-without-leader",
        "STATEHOUSE_STALE_WITHOUT_LEADER",
        "Seconds for which a node that hears no leader answers stale reads, if there are users: a "
        "right that was revoked meanwhile still counts there. 0: for ever.",
    )
    insecure: bool = _setting(
        False,
        "--insecure",
        "STATEHOUSE_INSECURE",
        "Allow connections from other machines, unencrypted and without authentication: only for "
        "a network on which everybody may read and write everything.",
    )
    compare_interval_s: float = _setting(
        10.0,
        "--compare-interval",
        "STATEHOUSE_COMPARE_INTERVAL",
        "Seconds between checks that this node's history equals the other members'. A node that "
        "no majority confirms stops. 0: never check.",
    )
    disk_reserve_mib: int = _setting(
        0,
        "--disk-reserve-mib",
        "STATEHOUSE_DISK_RESERVE_MIB",
        "MiB to keep free on the disk: with less, writes are refused and reads go on. 0: 2 % of "
        "the disk, at least 512 and at most 4096.",
    )
    http_listen: str = _setting(
        "",
        "--http-listen",
        "STATEHOUSE_HTTP_LISTEN",
        "The address at which probes and Prometheus find `/livez`, `/readyz` and `/metrics`, such "
        "as 127.0.0.1:9464. From other machines it takes https, and for metrics a token or a "
        "certificate, unless `insecure` is set. Empty: none.",
    )
    log_level: str = _setting(
        "info",
        "--log-level",
        "STATEHOUSE_LOG_LEVEL",
        "The lowest level that is logged: debug, info, warning or error.",
    )
    log_format: str = _setting(
        "text",
        "--log-format",
        "STATEHOUSE_LOG_FORMAT",
        "One line per event, for people (text) or for machines (json).",
    )

    @property
    def alone(self) -> bool:
        """Whether this node founds a cluster of one."""
        return not self.peers and not self.join

    @property
    def secures_itself(self) -> bool:
        """Whether this node makes its own certificates: it is alone, and others can reach it."""
        others = self.join or len(self.peers) > 1
        given = self.secure or self.insecure or self.use_memory
        return not others and not given and not all(map(addresses.is_local, self._listening()))

    def _listening(self) -> list[str]:
        return [address for address in (self.listen, self.peer_address) if address]

    @property
    def peer_address(self) -> str:
        """The address this node listens on for its peers; empty: none."""
        return self.peer_listen or self.peers.get(self.name, "")


@dataclass(frozen=True, slots=True)
class Effective:
    """A checked configuration, and the source of each field's value."""

    config: NodeConfig
    sources: Mapping[str, str]


def load(
    flags: Mapping[str, object], environment: Mapping[str, str], file: Path | None
) -> Effective:
    """Merges all sources; `flags` holds only the flags given.

    Raises ConfigError for the first invalid setting.
    """
    written = {} if file is None else _read(file)
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    for setting in dataclasses.fields(NodeConfig):
        variable = setting.metadata["variable"]
        if setting.name in flags:
            raw, source = flags[setting.name], f"flag {setting.metadata['flag']}"
        elif environment.get(variable, "") != "":
            raw, source = environment[variable], f"environment variable {variable}"
        elif setting.name in written:
            raw, source = written[setting.name], f"file {file}"
        else:
            sources[setting.name] = "default"
            continue
        values[setting.name] = _parsed(setting.name, raw, source)
        sources[setting.name] = source
    effective = Effective(NodeConfig(**values), sources)
    _check_together(effective)
    return effective


def _read(file: Path) -> dict[str, Any]:
    try:
        written = tomllib.loads(file.read_text("utf-8"))
    except OSError as error:
        raise ConfigError(f"file {file} cannot be read: {error.strerror}") from None
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"file {file} is not valid TOML: {error}") from None
    names = {setting.name for setting in dataclasses.fields(NodeConfig)}
    for unknown in sorted(written.keys() - names):
        raise ConfigError(f"file {file} sets {unknown}, which is not a setting; remove it")
    peers = written.get("peers")
    for misplaced in sorted(names.intersection(peers if isinstance(peers, dict) else ())):
        raise ConfigError(
            f"file {file} sets {misplaced} below [peers], where it names a node: move it above"
        )
    return written


def _parsed(name: str, raw: object, source: str) -> object:
    try:
        return _PARSERS[name](raw)
    except ValueError as error:
        raise ConfigError(f"{name} ({source}): {error}") from None


def _text(raw: object) -> str:
    if not isinstance(raw, str):
        raise ValueError(f"{raw!r} is not a string")
    return raw.strip()


def _name(raw: object) -> str:
    text = _text(raw)
    if not _NAME.fullmatch(text):
        raise ValueError(
            f"{text!r} is not a node name; use up to 63 letters, digits, dots, dashes, underscores"
        )
    return text


def _address(raw: object) -> str:
    return str(addresses.parse(_text(raw), port_zero=True))


def _optional_address(raw: object) -> str:
    text = _text(raw)
    return str(addresses.parse(text)) if text else ""


def _peers(raw: object) -> dict[str, str]:
    if isinstance(raw, Mapping):
        pairs = [(name, address) for name, address in raw.items()]
    else:
        parts = [part for part in _text(raw).split(",") if part.strip()]
        pairs = [addresses.named(part) for part in parts]
    peers = {_name(name): str(addresses.parse(_text(address))) for name, address in pairs}
    if len(peers) != len(pairs):
        raise ValueError("a name is listed twice")
    if len(set(peers.values())) != len(peers):
        raise ValueError("two names have one address")
    return peers


def _flag(raw: object) -> bool:
    if isinstance(raw, bool):
        return raw
    text = _text(raw).lower()
    if text in _ON or text in _OFF:
        return text in _ON
    raise ValueError(f"{text!r} is neither on nor off; use 1 or 0")


def _mib(raw: object) -> int:
    text = str(raw) if isinstance(raw, int) and not isinstance(raw, bool) else _text(raw)
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise ValueError(f"{text!r} is not a number of MiB; use a whole number, or 0")
    return int(text)


def _seconds(raw: object) -> float:
    text = str(raw) if isinstance(raw, int | float) and not isinstance(raw, bool) else _text(raw)
    try:
        seconds = float(text)
    except ValueError:
        raise ValueError(f"{text!r} is not a number of seconds") from None
    if not (seconds == 0 or _SECONDS_MIN <= seconds <= _SECONDS_MAX):
        raise ValueError(
            f"{text} must be 0 or lie between {_SECONDS_MIN:g} and {_SECONDS_MAX:g} seconds"
        )
    return seconds


def _path(raw: object) -> Path:
    text = str(raw) if isinstance(raw, Path) else _text(raw)
    if not text or "\0" in text:
        raise ValueError("is not a path")
    return Path(text)


def _one_of(choices: tuple[str, ...]) -> Callable[[object], str]:
    def parse(raw: object) -> str:
        text = _text(raw).lower()
        if text not in choices:
            raise ValueError(f"{text!r} is not one of {', '.join(choices)}")
        return text

    return parse


_PARSERS: Mapping[str, Callable[[object], object]] = {
    "name": _name,
    "listen": _address,
    "advertise": _optional_address,
    "peer_listen": _optional_address,
    "peers": _peers,
    "join": _flag,
    "data_dir": _path,
    "use_memory": _flag,
    "secure": _text,
    "names": _text,
    "clients": _one_of(("certificates", "tokens")),
    "stale_without_leader_s": _seconds,
    "insecure": _flag,
    "compare_interval_s": _seconds,
    "disk_reserve_mib": _mib,
    "http_listen": lambda raw: _address(raw) if _text(raw) else "",
    "log_level": _one_of(LEVELS),
    "log_format": _one_of(FORMATS),
}


def _check_together(effective: Effective) -> None:
    config, sources = effective.config, effective.sources
    if config.use_memory and not config.alone:
        raise ConfigError(
            f"use_memory ({sources['use_memory']}) is for a cluster of one; "
            "leave out peers and join, or give the node a data directory"
        )
    if config.join and config.peers:
        raise ConfigError(
            f"join ({sources['join']}) and peers ({sources['peers']}) exclude each other: "
            "a joining node learns its peers from the cluster"
        )
    if config.join and not config.peer_listen:
        raise ConfigError("peer_listen (default) is empty; a joining node needs it")
    if config.peers and config.name not in config.peers:
        raise ConfigError(
            f"peers ({sources['peers']}) does not list this node, {config.name} "
            f"({sources['name']}); list every founding member"
        )
    _check_reach(effective)


def _check_reach(effective: Effective) -> None:
    """Refuses addresses other machines can reach, unless `secure` or `insecure` is set."""
    config = effective.config
    if config.secure and config.insecure:
        raise ConfigError(f"insecure ({effective.sources['insecure']}) excludes secure")
    is_safe = config.secure or config.insecure or config.secures_itself
    listening = {"listen": config.listen, "peer_listen": config.peer_address}
    for name, address in {**listening, "http_listen": config.http_listen}.items():
        if address and not is_safe and not addresses.is_local(address):
            source = effective.sources[name if getattr(config, name) else "peers"]
            raise ConfigError(
                f"{name} ({source}): {address} reaches beyond this machine, where everybody could "
                "connect; give --secure what `statehousectl cert` makes, or use 127.0.0.1"
            )
    listens = addresses.parse(config.listen, port_zero=True)
    if listens.is_wildcard() and not config.advertise and not config.alone:
        raise ConfigError(
            f"listen ({effective.sources['listen']}): clients cannot be sent to "
            f"{config.listen}; set advertise to the address they find this node at"
        )
