"""What following some words through a thread finds. `explain --text -o json` prints it."""

from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any, Final, Literal

from statehouse._values.formatting import format_ts
from statehouse.conversations._threads.text_search import Excerpt
from statehouse.conversations.model import Step

Kind = Literal[
    "first seen",
    "seen again",
    "removed",
    "not returned",
    "overwritten",
    "call",
    "answer",
    "failed",
    "last step",
]
LOSSES: Final[frozenset[Kind]] = frozenset({"removed", "not returned", "overwritten"})
REASONING: Final = "reasoning"
Given = Literal["yes", "no", "not recorded"]


@dataclass(frozen=True, slots=True)
class Passage:
    """A text that has the words.

    Attributes:
        place: What has the text, such as `user message`, `field documents` or `memory diet/ada`.
        excerpt: The text around the words.
        is_scattered: Whether some of the words are elsewhere in the text, and not in the excerpt.
    """

    place: str
    excerpt: Excerpt
    is_scattered: bool = False

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as JSON-compatible data, with the excerpt as plain text."""
        text = "".join(piece for piece, _ in self.excerpt)
        return {"place": self.place, "text": text, "is_scattered": self.is_scattered}


@dataclass(frozen=True, slots=True)
class MemoryWrite:
    """The write after which a memory no longer had the words.

    Attributes:
        version: The version that it made.
        commit_ts: Its commit.
        committed_at: The time of that commit.
        is_deletion: Whether it deleted the memory.
        author: Its thread and node, or else its actor and reason. Empty if nothing is known.
        namespace: The namespace of that thread, or "" if no step is known to have made the write.
        agent_id: That thread, or "".
        step_commit_ts: The commit of that step, or 0.
    """

    version: int
    commit_ts: int
    committed_at: datetime | None
    is_deletion: bool
    author: str
    namespace: str = ""
    agent_id: str = ""
    step_commit_ts: int = 0

    def __str__(self) -> str:
        action = "deleted" if self.is_deletion else "dropped"
        what = f"{action} by v{self.version} in commit {self.commit_ts}"
        return "  ".join(filter(None, [what, format_ts(self.committed_at), self.author]))

    def to_dict(self) -> dict[str, Any]:
        """Return all fields as JSON-compatible data."""
        committed_at = self.committed_at.isoformat() if self.committed_at else None
        return asdict(self) | {"committed_at": committed_at}


@dataclass(frozen=True, slots=True)
class Finding:
    """One thing that a step did with the words.

    Attributes:
        kind: What it did. Words are `seen again` if they come up while the state does not have
            them, `not returned` if a subgraph had them and its result did not, and `overwritten`
            if the step read a memory that no longer had them. The step that is being explained is
            marked as the `answer`, as `failed`, or else as the `last step`.
        step: The step.
        node: Its node, such as `tools > model` in a subgraph.
        passage: Where the words are, or were until they were removed. For the step that is being
            explained, the start of what it wrote.
        still_in: After a removal, the other parts of the state that are known to have the words.
        number: A call's position among the listed ones, from 1.
        given: Whether a call's request had the words.
        reply_had_words: Whether its reply's text or tool calls had them. None if none is recorded.
        reply: Where the reply had them, or else where one of its other parts did.
        only_in: That other part, such as `REASONING` or `mcp_call block`. Otherwise "".
        is_reply_empty: Whether the reply had nothing but reasoning.
        error: The type of the error that the call raised, if it failed.
        stop_reason: Why the reply ended, if that is known.
        result_had_words: If the request or the reply had them, whether the result of its step did.
            None if unknown.
        result: Where that result had them.
        is_given_later: Whether a later call of the same step was given them.
        is_too_early: If a request did not have them, whether they had not come up by then.
        dropped_by: If they were `overwritten`, the write that did it, unless that is too far back.
    """

    kind: Kind
    step: Step
    node: str
    passage: Passage | None = None
    still_in: tuple[str, ...] = ()
    number: int = 0
    given: Given | None = None
    reply_had_words: bool | None = None
    reply: Passage | None = None
    only_in: str = ""
    is_reply_empty: bool = False
    error: str = ""
    stop_reason: str = ""
    result_had_words: bool | None = None
    result: Passage | None = None
    is_given_later: bool = False
    is_too_early: bool = False
    dropped_by: MemoryWrite | None = None

    @property
    def call_had_words(self) -> bool:
        """Whether it is a call whose request or reply had the words."""
        return self.given == "yes" or self.reply is not None

    def to_dict(self) -> dict[str, Any]:
        """Return the fields that apply to its kind, as JSON-compatible data."""
        fields: dict[str, Any] = {
            "kind": self.kind,
            "node": self.node,
            "commit_ts": self.step.commit_ts,
            "step_id": self.step.id,
            "passage": self.passage.to_dict() if self.passage else None,
        }
        if self.kind in ("removed", "not returned"):
            fields["still_in"] = list(self.still_in)
        if self.kind == "overwritten":
            fields["dropped_by"] = self.dropped_by.to_dict() if self.dropped_by else None
        if self.kind == "call":
            fields["number"] = self.number
            fields["given"] = self.given
            fields["is_too_early"] = self.is_too_early
            fields["reply_had_words"] = self.reply_had_words
            fields["reply"] = self.reply.to_dict() if self.reply else None
            fields["stop_reason"] = self.stop_reason
            fields["error"] = self.error or None
            fields["result_had_words"] = self.result_had_words
            fields["result"] = self.result.to_dict() if self.result else None
        return fields


@dataclass(frozen=True, slots=True)
class FollowedWords:
    """What happened to some words in a thread.

    Attributes:
        text: The words.
        findings: What happened to them, oldest first.
        notices: Sentences on what was not found, and what could not be read.
    """

    text: str
    findings: tuple[Finding, ...]
    notices: tuple[str, ...]

    def to_dict(self) -> dict[str, Any]:
        """Return all fields as JSON-compatible data."""
        findings = [finding.to_dict() for finding in self.findings]
        return {"text": self.text, "findings": findings, "notices": list(self.notices)}


def node_of(step: Step) -> str:
    """Name a step's node as its recorded calls do: `tools > model` is in a subgraph of `tools`."""
    callers = [segment.partition(":")[0] for segment in step.path.split("|")]
    names = [name for name in callers if name and not name.isdigit()]
    return " > ".join([*names, step.name or "unknown node"])
