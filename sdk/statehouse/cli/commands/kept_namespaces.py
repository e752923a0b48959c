"""The namespaces of which a witness insists that nothing is removed (`verify --keep`).

A trimmed range does not say whose commits it held, and neither do a witness's hashes. So a second
file has, for each kept namespace, the number of its commits and one hash over all of them. A run
computes both again for the same part of the history. The file is small, and is replaced as a whole.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

import click
import msgspec
from statehouse_platform.files import sync, sync_directory

from statehouse._client.algorithms.verify import GENESIS, Body, Link
from statehouse._shared import suggestions
from statehouse._values.formatting import counted, one_line
from statehouse.cli.commands.witness import Witness, back_dated_error, require_contents
from statehouse.errors import TrimmedError
from statehouse.models.events import format_author

if TYPE_CHECKING:
    from statehouse._client.blocking.client import Statehouse

_ERASURE_KEY: Final = "\0erased"
_RULES_AGENT: Final = "\0rules"


class _Contents(msgspec.Struct, frozen=True):
    """What a namespace held up to some commit."""

    commits: int
    digest: str
    """A hash over the hashes of its commits, in hexadecimal."""
    trimmed_values: int
    """Values of those commits that were trimmed before the namespace was kept."""


class _State(msgspec.Struct, frozen=True):
    """The file's content."""

    format: Literal[1]
    through: int
    """The last commit that was counted."""
    through_us: int
    """The time of that commit."""
    namespaces: dict[str, _Contents]


class NewErasure(NamedTuple):
    """An erasure, as its commit describes it."""

    commit_ts: int
    agent_id: str
    login: str
    actor: str
    reason: str

    def __str__(self) -> str:
        author = format_author(self.actor, self.login, self.reason)
        return "  ".join([f"commit={self.commit_ts}", f"agent={one_line(self.agent_id)}", *author])


class KeptReport(NamedTuple):
    """The result for one namespace that has passed."""

    namespace: str
    commits: int
    created: bool
    """Whether this run began to keep it, and so had nothing to compare."""
    erasures: list[NewErasure]

    def to_dict(self) -> dict[str, Any]:
        return self._asdict() | {"erasures": [erasure._asdict() for erasure in self.erasures]}

    def __str__(self) -> str:
        name, commits = one_line(self.namespace), counted(self.commits, "commit")
        erasures = counted(len(self.erasures), "new erasure")
        if self.created:
            summary = f"keeping {name} from now on: {commits}, {erasures}"
        else:
            summary = f"kept {name}: {commits}, no witnessed one lost, {erasures}"
        return "\n".join([summary, *(f"  {erasure}" for erasure in self.erasures)])


@dataclass(slots=True)
class _Count:
    """One namespace's commits so far. The `old` fields cover those that the file has counted."""

    commits: int = 0
    digest: bytes = GENESIS
    old_commits: int = 0
    old_digest: bytes = GENESIS
    has_had_rule: bool = False
    erasures: list[NewErasure] = field(default_factory=list)


class Tally:
    """Counts the commits of the kept namespaces in one node's history."""

    def __init__(self, names: Iterable[str], saved: _State, witnessed_ts: int) -> None:
        self.counts = {name: _Count() for name in names}
        self.last_us = 0
        self._saved = saved
        # `verify` saves these counts and the witness in two files, and then prints the erasures. If
        # it was killed in between, one file is ahead, so list the erasures since the older one.
        self._reported_ts = min(saved.through, witnessed_ts)

    def add(self, link: Link, body: Body) -> None:
        """Count the next commit. Raises HistoryRewrittenError if it is back-dated."""
        if not self.counts:
            return
        is_old = link.last <= self._saved.through
        # Compare with the time that the last run saved, and not only with the previous commit. A
        # forger who back-dates a commit could make the commits before it look trimmed.
        if not is_old and body.committed_at_us < self._saved.through_us:
            raise back_dated_error(link.last, self._saved.through)
        self.last_us = body.committed_at_us
        for name in self.counts.keys() & {operation.namespace for operation in body.operations}:
            count = self.counts[name]
            count.commits += 1
            count.digest = sha256(count.digest + link.hash).digest()
            if is_old:
                count.old_commits, count.old_digest = count.commits, count.digest
            self._note_rules_and_erasures(name, link.last, body)

    def _note_rules_and_erasures(self, name: str, commit_ts: int, body: Body) -> None:
        count = self.counts[name]
        is_reported = commit_ts <= self._reported_ts and name in self._saved.namespaces
        # A node commits these only as the first operation, but a forger can put them anywhere.
        for operation in body.operations:
            if operation.namespace != name:
                continue
            count.has_had_rule |= operation.agent_id == _RULES_AGENT
            if operation.key == _ERASURE_KEY and not is_reported:
                actor, reason, *_ = body.metadata
                erasure = NewErasure(commit_ts, operation.agent_id, body.user, actor, reason)
                count.erasures.append(erasure)


class KeptNamespaces:
    """The second file of a witness, and the namespaces that this run adds to it.

    Use it while the witness is locked.
    """

    def __init__(self, witness: Witness, names: Sequence[str], *, may_create: bool) -> None:
        self._witness = witness
        self._path = witness.path.with_name(f"{witness.path.name}.kept")
        if names and not may_create:
            require_contents(self._path)
        self.is_new = bool(names) and not self._path.exists()
        """Whether this run starts the file."""
        self._saved = self._next = self._read()
        self._names = sorted({*names, *self._saved.namespaces})
        self._tally = self.new_tally()

    def _read(self) -> _State:
        try:
            data = self._path.read_bytes()
        except FileNotFoundError:
            return _State(1, 0, 0, {})
        if self._witness.is_new:
            raise click.ClickException(
                f"{self._witness.path} is missing or empty, although {self._path} exists; nothing"
                " was checked. Put a copy of it back, or start a new witness in another file"
            )
        try:
            return msgspec.json.decode(data, type=_State)
        except ValueError:
            raise click.ClickException(
                f"{self._path} is damaged, or is from a later release; nothing was changed. Use an"
                " earlier copy of it"
            ) from None

    @property
    def is_vouching(self) -> bool:
        """Whether there are namespaces, and the file had counted all their witnessed commits."""
        is_complete = self._saved.through >= self._witness.commit_ts
        return is_complete and 0 < len(self._names) == len(self._saved.namespaces)

    def rule_fault(self, client: Statehouse) -> str:
        """Describe the rules that trim a kept namespace; empty if there are none."""
        return "\n".join(
            f"the kept namespace {name!r} has a retention rule that keeps only {rule}. Delete the"
            " rule before it trims a commit. An admin can see who set it with"
            f" `{suggestions.cluster_command('audit')}`"
            for name in self._names
            for rule in client.with_options(namespace=name).retention.list()
            if rule.versions or rule.max_age
        )

    def new_tally(self) -> Tally:
        """Return a tally, to which each commit of one node must be added."""
        return Tally(self._names, self._saved, self._witness.commit_ts)

    def lost_commits(self, tally: Tally) -> str:
        """Describe how a node's history differs from the file; empty if it does not."""
        for name, saved in self._saved.namespaces.items():
            count = tally.counts[name]
            if count.old_digest.hex() == saved.digest:
                continue
            span = f"up to commit {self._saved.through}"
            if count.old_commits < saved.commits:
                lost = saved.commits - count.old_commits
                return f"the kept namespace {name!r} has lost {lost} of its commits {span}"
            return f"the kept namespace {name!r} has other commits {span} than {self._path} counted"
        return ""

    def adopt(self, tally: Tally, client: Statehouse, through: int) -> str:
        """Make a tally what `save` writes, or else describe what else was lost.

        Raises:
            click.ClickException: A namespace has no commits.
        """
        namespaces = {}
        for name, count in tally.counts.items():
            if not count.commits:
                raise click.ClickException(
                    f"the namespace {name!r} has no commits, so it cannot be kept; nothing was"
                    " changed. Check its spelling"
                )
            trimmed = 0
            # Each node's own check finds a trimmed value in a namespace that never had a rule.
            if count.has_had_rule:
                scoped = client.with_options(namespace=name)
                trimmed = _count_trimmed_values(scoped, through)
                saved = self._saved.namespaces.get(name)
                if saved and (
                    trimmed > saved.trimmed_values or self._has_lost_new(scoped, through)
                ):
                    return f"the kept namespace {name!r} was trimmed since the last run that passed"
            namespaces[name] = _Contents(count.commits, count.digest.hex(), trimmed)
        self._tally, self._next = tally, _State(1, through, tally.last_us, namespaces)
        return ""

    def _has_lost_new(self, client: Statehouse, through: int) -> bool:
        """Whether a rule, which may be deleted by now, has trimmed a commit that was never seen."""
        if through > self._saved.through:
            try:
                list(client.replay(start_ts=self._saved.through + 1, end_ts=through, limit=1))
            except TrimmedError:
                return True
        return False

    def save(self) -> None:
        """Replace the file durably. A kill leaves either the old one or the new one."""
        if not self._names:
            return
        temporary = self._path.with_name(f"{self._path.name}.new")
        with temporary.open("wb") as file:
            file.write(msgspec.json.encode(self._next) + b"\n")
            file.flush()
            sync(file.fileno())
        temporary.replace(self._path)
        sync_directory(self._path.parent)

    def reports(self) -> tuple[KeptReport, ...]:
        """Return the result for each namespace, after `adopt`."""
        return tuple(
            KeptReport(name, count.commits, name not in self._saved.namespaces, count.erasures)
            for name, count in self._tally.counts.items()
        )


def _count_trimmed_values(client: Statehouse, through: int) -> int:
    """Count them in a namespace's commits. A commit stays if retention needs one of its values."""
    events = client.replay(end_ts=through, preview_bytes=1)
    return sum(operation.trimmed for event in events for operation in event.operations)
