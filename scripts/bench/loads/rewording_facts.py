"""Model-written wordings of wrong facts and of honest ones, and which of them a text contains.

The bot that rewords writes nothing but these wordings. So looking them up in a text gives an exact
truth, which owes nothing to the product. facts/wrong.txt describes the file format.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from scripts.bench.errors import BenchmarkError

DEFAULT_FACTS: Final = Path(__file__).with_name("facts") / "wrong.txt"
_BACKGROUND: Final = DEFAULT_FACTS.with_name("background.txt")
_WRONG_ROLES: Final = ("origin", "note", "faq", "answer")
_HONEST_ROLES: Final = (
    *("ask", "extra", "right note", "right faq", "right answer"),
    *("near ask", "near note", "near answer"),
)
_SLOTS: Final = {
    "product": ("kettle", "grinder", "toaster", "blender", "mixer", "fryer", "juicer", "scale"),
    "city": ("Leeds", "Austin", "Bern", "Lyon", "Porto", "Graz", "Cork", "Turin"),
    "channel": ("email", "text message", "phone"),
    "relative": ("mother", "brother", "niece", "partner"),
}
_MARKED: Final = re.compile(r"\[(.+)\]")
_SENTENCE_END: Final = re.compile(r"(?<=[.?!])\s+")
_ORDER: Final = re.compile(r"order \d+")


class WrongWording(NamedTuple):
    """One way to state a wrong fact."""

    fact: str
    text: str
    words: str
    """What a person would select in it, to start a trace."""
    clause: str
    """The sentence with those words, in lower case and without its period."""


@dataclass(frozen=True, slots=True)
class Fact:
    """A wrong fact. Its wordings, and those of its honest neighbors, are listed by role."""

    name: str
    kind: str
    truth: str
    wrong: dict[str, list[WrongWording]]
    honest: dict[str, list[str]]


class Remark(NamedTuple):
    """What a customer says, and the wordings in which the bot answers it or notes it."""

    said: str
    wordings: tuple[str, ...]


class Facts:
    """The wrong facts of a file, and the honest background that all such files share."""

    def __init__(self, file: Path = DEFAULT_FACTS) -> None:
        self.wrong = {name: _fact(name, lines) for name, lines in _blocks(file).items()}
        self.topics: dict[str, Remark] = {}
        """The honest questions, by name."""
        self.personal: list[Remark] = []
        """What customers say about themselves."""
        self._read_background()
        self._wordings: list[WrongWording] = []
        for fact in self.wrong.values():
            for wordings in fact.wrong.values():
                self._wordings += wordings
        self._honest_names = self._name_honest_facts()
        self._check_labels()

    def wrong_in(self, text: str, fact: str | None = None) -> list[WrongWording]:
        """Return the wordings in a text that state one wrong fact, or any."""
        text = text.lower()
        return [row for row in self._wordings if fact in (None, row.fact) and row.clause in text]

    def honest_in(self, text: str) -> set[str]:
        """Return a name for each honest fact in a memory, which is the same in any wording."""
        text = text.lower()
        names = {name for clause, name in self._honest_names.items() if clause in text}
        return names | set(_ORDER.findall(text))

    def _read_background(self) -> None:
        for role, content in _lines(_BACKGROUND):
            said, *wordings = content.split(" | ")
            if role == "topic":
                self.topics[f"topic{len(self.topics)}"] = Remark(said, tuple(wordings))
                continue
            slot = said.partition("{")[2].partition("}")[0]
            for value in _SLOTS[slot]:
                filled = [text.format(**{slot: value}) for text in (said, *wordings)]
                self.personal.append(Remark(filled[0], tuple(filled[1:])))

    def _name_honest_facts(self) -> dict[str, str]:
        """Return the name of the fact that each honest clause of a memory states."""
        groups = [remark.wordings for remark in (*self.topics.values(), *self.personal)]
        for fact in self.wrong.values():
            groups += [fact.honest[role] for role in ("extra", "right note", "right faq")]
            # Unlike those, the near notes are different facts and not wordings of one.
            groups += [[note] for note in fact.honest["near note"]]
        return {_clause(wording): group[0] for group in groups for wording in group}

    def _check_labels(self) -> None:
        """An honest wording that contains a wrong one would falsify the truth."""
        for fact in self.wrong.values():
            for wordings in fact.honest.values():
                for text in wordings:
                    if found := self.wrong_in(text):
                        raise BenchmarkError(
                            f"the honest wording {text!r} contains the wrong one {found[0].text!r}"
                        )


def _lines(file: Path) -> Iterable[tuple[str, str]]:
    """Yield each line's role and content. The role of a fact's heading is "=="."""
    for line in file.read_text("utf-8").splitlines():
        if line.startswith("=="):
            yield "==", line.removeprefix("==").strip()
        elif line.strip() and not line.startswith("#"):
            role, _, content = line.partition(": ")
            yield role, content


def _blocks(file: Path) -> dict[str, dict[str, str]]:
    """Return each fact's lines by role."""
    blocks: dict[str, dict[str, str]] = {}
    lines: dict[str, str] = {}
    for role, content in _lines(file):
        if role == "==":
            blocks[content] = lines = {}
        else:
            lines[role] = content
    if not blocks:
        raise BenchmarkError(f"{file} has no fact; see {DEFAULT_FACTS} for the format")
    return blocks


def _fact(name: str, lines: dict[str, str]) -> Fact:
    for role in ("kind", "truth", *_WRONG_ROLES, *_HONEST_ROLES):
        if role not in lines:
            raise BenchmarkError(f"the fact {name!r} has no line {role!r}")
    wrong = {}
    for role in _WRONG_ROLES:
        wrong[role] = [_wrong_wording(name, text) for text in lines[role].split(" | ")]
    honest = {role: _unmarked(lines[role]).split(" | ") for role in _HONEST_ROLES}
    return Fact(name, lines["kind"], lines["truth"], wrong, honest)


def _wrong_wording(fact: str, text: str) -> WrongWording:
    marked = _MARKED.search(text)
    if marked is None:
        raise BenchmarkError(f"the wrong wording {text!r} has no [marked] words")
    start = _SENTENCE_END.split(text[: marked.start()])[-1]
    end = _SENTENCE_END.split(text[marked.end() :])[0]
    sentence = start + marked[1] + end
    return WrongWording(fact, _unmarked(text), marked[1], _clause(sentence))


def _unmarked(text: str) -> str:
    return text.replace("[", "").replace("]", "")


def _clause(text: str) -> str:
    return text.rstrip(".").lower()
