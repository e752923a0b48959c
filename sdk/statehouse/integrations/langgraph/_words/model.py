"""What following some words through a thread finds. `explain --text -o json` prints it."""

from dataclasses import dataclass
from typing import Any, Final, Literal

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
        result_had_words: If it did, whether the result of its step had them. None if unknown.
        result: Where that result had them.
    """

    kind: Kind
    step: Step
    node: str
    passage: Passage | None = None
    still_in: tuple[str, ...] = ()
    number: int = 0
    given: Given | None = None
    result_had_words: bool | None = None
    result: Passage | None = None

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
        if self.kind == "call":
            fields["number"] = self.number
            fields["given"] = self.given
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
