"""The result of a trace."""

import csv
import io
from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, Literal

from statehouse.conversations.model import Message
from statehouse.models.state import Model, as_json, value_to_dict

Exposure = Literal["told", "unknown", "read"]
OriginKind = Literal["message", "tool", "model", "write", "unknown"]
GapReason = Literal["retention", "erasure", "permissions", "encryption", "unrecorded"]

SCOPE: Final = "A trace follows these words through recorded reads. A paraphrase is not followed."
"""What holds for every trace. Show it with the result."""

_EXPOSURES: Final[tuple[Exposure, ...]] = ("told", "unknown", "read")
"""In order of precedence."""
_CSV_COLUMNS: Final = ("user", "exposure", "is_origin", "threads", "answers", "told_at", "answer")


@dataclass(frozen=True, slots=True)
class MemoryVersion(Model):
    """One version of a memory, or of another key that an application wrote.

    Attributes:
        namespace: The agent's namespace.
        agent_id: The agent that stores it.
        key: The key.
        name: Its name in the application, such as `memories/u217/address`.
        version: The version.
        commit_ts: The commit that wrote it, or 0 if retention removed it.
        value: The value. A `Placeholder` if it was erased or trimmed, and None if it is a deletion.
    """

    namespace: str
    agent_id: str
    key: str
    name: str
    version: int
    commit_ts: int
    value: Any


@dataclass(frozen=True, slots=True)
class Copy(MemoryVersion):
    """A version that contains the text.

    Attributes:
        committed_at: When it was written.
        is_current: Whether it is still the memory's value.
        thread: The agent of the thread that wrote it. Empty if none did, as for a job or a script.
        hops: The number of writes from the origin to it, from 1. None if no recorded read leads
            from the origin to it: it may be unrelated, or the read was not recorded.
        sources: The commit_ts of the earlier copies that its writer had read, or that it replaced.
        is_uncertain: Whether it may have the text from another source than the answer or memory
            that was traced, such as a customer's own message. It may then be an honest fact.
    """

    committed_at: datetime | None
    is_current: bool
    thread: str
    hops: int | None
    sources: tuple[int, ...]
    is_uncertain: bool

    def to_dict(self) -> dict[str, Any]:
        """Return all fields as a JSON-compatible dict, with an ISO 8601 time."""
        names = (*MemoryVersion.__slots__, *Copy.__slots__)
        fields = {name: as_json(getattr(self, name)) for name in names if name != "value"}
        return fields | value_to_dict(self.value)


@dataclass(frozen=True, slots=True)
class Origin(Model):
    """Where the text first appears.

    Attributes:
        kind: `message` if the caller's input brought it in, or `tool` for a tool's result. `model`
            if a model or the application's code produced it in a turn whose inputs lack it: look
            at `reads`. `write` for a write outside any thread. `unknown` if some inputs are
            gone, hidden or unrecorded, or if a tool may have reworded a copy.
        namespace: The namespace of the thread or write.
        thread: The thread's agent. Empty for a write outside any thread.
        users: The ids of the turn's users.
        commit_ts: The commit that first has the text.
        committed_at: Its time.
        message: The message with the text. None if the text first appears in a memory.
        question: The user's message that began the turn.
        actor: For a write outside any thread, its `actor`.
        reads: What the turn read.
        other_writes: What the turn wrote without the text, which may be a paraphrase.
    """

    kind: OriginKind
    namespace: str
    thread: str
    users: tuple[str, ...]
    commit_ts: int
    committed_at: datetime | None
    message: Message | None
    question: str
    actor: str
    reads: tuple[MemoryVersion, ...]
    other_writes: tuple[MemoryVersion, ...]


@dataclass(frozen=True, slots=True)
class Answer(Model):
    """An assistant's message that contains the text, as it was first stored.

    Attributes:
        text: The whole message.
        commit_ts: The commit that recorded it.
        committed_at: Its time.
        user: The id of the user whose turn it answered. Empty if that is unknown.
    """

    text: str
    commit_ts: int
    committed_at: datetime | None
    user: str


@dataclass(frozen=True, slots=True)
class AffectedThread(Model):
    """A thread that the text reached.

    Attributes:
        namespace: Its namespace.
        agent_id: Its agent.
        thread_id: The framework's id for it.
        users: The ids of its users. A job's thread may have none.
        exposure: `told` if an answer contains the text, or `read` if none does. `unknown` if
            some of its messages cannot be read, or if the text is in something else that the user
            may have seen, such as the state or a tool's result in a turn without an answer.
        answers: The answers that contain the text, oldest first.
        read: The commit_ts of each copy that it read.
        is_origin: Whether the text first appears in it.
        is_uncertain: As for a `Copy`.
    """

    namespace: str
    agent_id: str
    thread_id: str
    users: tuple[str, ...]
    exposure: Exposure
    answers: tuple[Answer, ...]
    read: tuple[int, ...]
    is_origin: bool
    is_uncertain: bool


@dataclass(frozen=True, slots=True)
class Customer:
    """A user whose threads the text reached. Each thread without a user is listed on its own.

    Attributes:
        user: The user's id, or empty.
        exposure: `told` if that holds for any of the threads, else `unknown`, else `read`.
        threads: The threads, each with only the answers to this user. One in which only someone
            else was told is `unknown`: the application may show its users each other's turns.
    """

    user: str
    exposure: Exposure
    threads: tuple[AffectedThread, ...]

    @property
    def answers(self) -> tuple[Answer, ...]:
        """The answers with the text in all their threads, oldest first."""
        answers = [answer for thread in self.threads for answer in thread.answers]
        return tuple(sorted(answers, key=lambda answer: answer.commit_ts))

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a JSON-compatible dict, with the agent id of each thread."""
        threads = [thread.agent_id for thread in self.threads]
        return {"user": self.user, "exposure": self.exposure, "threads": threads}


@dataclass(frozen=True, slots=True)
class Gap(Model):
    """A reason why a result may be incomplete.

    Attributes:
        reason: `retention`, `erasure`, `permissions`, `encryption` or `unrecorded`.
        message: A sentence for a person.
        names: The threads or memories concerned, if they are known.
    """

    reason: GapReason
    message: str
    names: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Trace(Model):
    """Where a text came from, and where it went.

    Attributes:
        texts: Its spellings.
        origins: Where it came from, oldest first. Usually there is one.
        copies: The versions that recorded reads lead to, oldest first.
        unlinked: The other versions of memories that contain the text.
        threads: The threads that it reached, those that were told first.
        gaps: Why it may be incomplete.
        commit_ts: The latest commit when it began.
    """

    texts: tuple[str, ...]
    origins: tuple[Origin, ...]
    copies: tuple[Copy, ...]
    unlinked: tuple[Copy, ...]
    threads: tuple[AffectedThread, ...]
    gaps: tuple[Gap, ...]
    commit_ts: int

    @property
    def customers(self) -> tuple[Customer, ...]:
        """The threads by user: those who were told first, and threads without a user last."""
        groups = defaultdict[tuple[str, str], list[AffectedThread]](list)
        for thread in self.threads:
            answered = (answer.user for answer in thread.answers if answer.user)
            users = dict.fromkeys([*thread.users, *answered, *self._origin_users(thread)])
            for user in users or ("",):
                part = self._part_of(thread, user) if len(users) > 1 else thread
                groups[user, "" if user else thread.agent_id].append(part)
        customers = [
            Customer(user, min((row.exposure for row in rows), key=_EXPOSURES.index), tuple(rows))
            for (user, _), rows in groups.items()
        ]
        return tuple(
            sorted(
                customers, key=lambda row: (_EXPOSURES.index(row.exposure), not row.user, row.user)
            )
        )

    def _origin_users(self, thread: AffectedThread) -> list[str]:
        name = thread.namespace, thread.agent_id
        origins = self.origins if thread.is_origin else ()
        return [
            user for row in origins if (row.namespace, row.thread) == name for user in row.users
        ]

    def _part_of(self, thread: AffectedThread, user: str) -> AffectedThread:
        """Return a shared thread as it concerns one of its users."""
        answers = tuple(answer for answer in thread.answers if answer.user == user)
        exposure: Exposure = "unknown" if thread.answers and not answers else thread.exposure
        is_origin = user in self._origin_users(thread)
        return replace(thread, exposure=exposure, answers=answers, is_origin=is_origin)

    @property
    def namespaces(self) -> tuple[str, ...]:
        """The namespaces of its memories and threads. A store may be in another than its saver."""
        groups = self.origins, self.copies, self.unlinked, self.threads
        return tuple(sorted({row.namespace for group in groups for row in group}))

    @property
    def totals(self) -> dict[str, int]:
        """The numbers for a summary.

        They are `customers_` and `threads_` with each exposure, `threads_without_user`, `answers`,
        and the `memories` and `unlinked_memories` that have the text now.
        """
        customers = Counter(row.exposure for row in self.customers if row.user)
        threads = Counter(row.exposure for row in self.threads)
        return {
            **{f"customers_{name}": customers[name] for name in _EXPOSURES},
            **{f"threads_{name}": threads[name] for name in _EXPOSURES},
            "threads_without_user": sum(not row.users for row in self.threads),
            "answers": sum(len(row.answers) for row in self.threads),
            "memories": sum(row.is_current for row in self.copies),
            "unlinked_memories": sum(row.is_current for row in self.unlinked),
        }

    def to_dict(self) -> dict[str, Any]:
        """Return all fields, `customers`, `totals` and `scope`, as a JSON-compatible dict."""
        customers = [customer.to_dict() for customer in self.customers]
        return Model.to_dict(self) | {"customers": customers, "totals": self.totals, "scope": SCOPE}

    def to_csv(self) -> str:
        """Return one row per customer, with the first answer that contains the text.

        A cell that a spreadsheet would run as a formula gets a leading apostrophe.
        """
        text = io.StringIO()
        writer = csv.writer(text, quoting=csv.QUOTE_ALL)
        writer.writerow(_CSV_COLUMNS)
        for customer in self.customers:
            first = next(iter(customer.answers), None)
            cells = (
                customer.user,
                customer.exposure,
                str(any(thread.is_origin for thread in customer.threads)).lower(),
                " ".join(thread.thread_id for thread in customer.threads),
                str(len(customer.answers)),
                first.committed_at.isoformat() if first and first.committed_at else "",
                first.text if first else "",
            )
            writer.writerow(map(_inert, cells))
        return text.getvalue()


def _inert(cell: str) -> str:
    """See https://owasp.org/www-community/attacks/CSV_Injection."""
    cell = cell.encode(errors="replace").decode()
    is_formula = cell.startswith(("\t", "\r", "\n")) or cell.lstrip().startswith(
        tuple("=+-@\uff1d\uff0b\uff0d\uff20")
    )
    return f"'{cell}" if is_formula else cell
