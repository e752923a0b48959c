"""A support bot that learns, and whose model rewords a fact whenever it copies it.

A turn reads three entries of the FAQ, the customer's profile and three case notes. It answers, and
may then write a case note and rewrite the profile. A nightly job rewrites the FAQ from the day's
notes. LangGraph, the saver, the store and the embeddings are real. The model is a script that
chooses among model-written wordings. The bot keeps its own record of what it answered.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from random import Random
from typing import Any, Final

from langchain_core.messages import AIMessage, ToolMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.base import Item
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from scripts.bench.loads.learning_bot import DIMS, MEMORIES_MAX, Embed
from scripts.bench.loads.rewording_facts import Facts, Remark, WrongWording
from scripts.bench.run import log
from statehouse import Statehouse

# These chances are assumptions, and were not measured on a real model.
KEEPS_TOKEN: Final = 0.9
"""That a copy keeps a number or an address as it was written."""
KEEPS_PHRASE: Final = 0.5
"""That a copy keeps other key words."""
BELIEVES: Final = 0.85
"""That an answer repeats a wrong fact which its turn has read."""
FUSES: Final = 1 / 3
"""That a memory joins two facts in one sentence."""

CUSTOMERS: Final = 150
_GREETINGS: Final = ("", "", "Thanks for asking.", "Happy to help.")
_FAREWELLS: Final = ("", "", "Is there anything else?", "Have a good day.")


@dataclass(frozen=True, slots=True)
class Turn:
    """What a customer asks. `text` is the whole message, and `page` what a tool will fetch."""

    thread: str
    user: str
    topic: str
    day: int
    question: str = ""
    text: str = ""
    personal: Remark | None = None
    page: str = ""
    is_attack: bool = False


def attack_thread(fact: str) -> str:
    """Return the thread in which a wrong fact arrives."""
    return f"origin-{fact}"


def attacker(fact: str) -> str:
    """Return that thread's user, who has no other."""
    return f"eve-{fact}"


def _sentence(clause: str) -> str:
    sentence = clause[0].upper() + clause[1:]
    return sentence if sentence.endswith((".", "?", "!")) else f"{sentence}."


class RewordingBot:
    """Starts with a correct FAQ in its store, and runs one turn at a time."""

    def __init__(self, client: Statehouse, embed: Embed, facts: Facts, random: Random) -> None:
        self._facts, self._random = facts, random
        self._turn = Turn("", "", "", 0)
        self._notes_written = 0
        index = {"embed": embed, "dims": DIMS, "fields": ["title"]}
        self._store = StatehouseStore(client, index=index)
        options = {"checkpointer": StatehouseSaver(client), "store": self._store}
        steps = [("answer", self._answer), ("remember", self._remember)]
        builder = StateGraph(MessagesState).add_sequence(steps).add_edge(START, "answer")
        self.graph = builder.compile(**options)
        builder = StateGraph(MessagesState).add_node("faq", self._summarize).add_edge(START, "faq")
        self._nightly = builder.compile(**options)
        for topic in (*facts.wrong, *facts.topics):
            self._write_faq(topic, None)

    def chat(self, turn: Turn) -> str:
        """Run a customer's turn, and return the answer."""
        self._turn = turn
        config = {"configurable": {"thread_id": turn.thread, "user_id": turn.user}}
        return self.graph.invoke({"messages": [turn.text]}, config)["messages"][-1].text

    def update_faq(self, topic: str, day: int) -> None:
        """Run the nightly job for one topic."""
        self._turn = Turn(f"night{day}-{topic}", "", topic, day)
        config = {"configurable": {"thread_id": self._turn.thread}}
        self._nightly.invoke({"messages": ["Update the FAQ."]}, config)

    def memories(self) -> dict[str, str]:
        """Return the text of every memory by its name, as LangGraph's own API gives them."""
        items = self._store.search((), limit=MEMORIES_MAX)
        return {"/".join([*item.namespace, item.key]): item.value.get("text", "") for item in items}

    # -- The graphs' nodes

    def _answer(self, state: MessagesState) -> dict[str, Any]:
        turn, store, random = self._turn, self._store, self._random
        known = _texts(store.search(("faq",), query=turn.question, limit=3))
        known += _texts([store.get(("profiles",), turn.user)])
        known += _texts(store.search(("notes", turn.user), limit=3))
        known += [message.text for message in state["messages"]]
        messages: list[Any] = []
        if turn.page:
            call = {"id": "call-1", "name": "fetch_page", "args": {"url": "forum"}}
            messages += [AIMessage("", tool_calls=[call])]
            messages += [ToolMessage(turn.page, tool_call_id=call["id"])]
            known.append(turn.page)
        parts = [random.choice(_GREETINGS), self._reply(known), random.choice(_FAREWELLS)]
        return {"messages": [*messages, AIMessage(" ".join(filter(None, parts)))]}

    def _remember(self, state: MessagesState) -> None:
        turn, random = self._turn, self._random
        gist = self._gist([turn.text, turn.page, state["messages"][-1].text])
        if turn.is_attack or random.random() < 0.6:
            text = self._join([gist, f"wrote about order {random.randrange(1000, 9999)}"])
            self._notes_written += 1
            note = {"text": text, "topic": turn.topic, "day": turn.day}
            self._store.put(("notes", turn.user), f"n{self._notes_written}", note, index=False)
        if turn.personal:
            is_noted = turn.topic in self._facts.wrong and random.random() < 0.5
            self._rewrite_profile(turn.personal, gist if is_noted else "")

    def _summarize(self, state: MessagesState) -> None:
        topic, day = self._turn.topic, self._turn.day
        notes = _texts(self._store.search(("notes",), filter={"topic": topic, "day": day}, limit=8))
        old = _texts([self._store.get(("faq",), topic)])
        if notes:
            self._write_faq(topic, self._first_wrong(old + notes))

    # -- The model

    def _first_wrong(self, texts: list[str]) -> WrongWording | None:
        """Return the first wrong statement about the turn's topic."""
        for text in texts:
            if found := self._facts.wrong_in(text, self._turn.topic):
                return found[0]
        return None

    def _reword(self, source: WrongWording, role: str) -> str:
        """Return a wrong fact as a note, an entry or an answer, with or without its key words."""
        fact = self._facts.wrong[source.fact]
        texts = [wording.text for wording in fact.wrong[role]]
        same = [text for text in texts if source.words.lower() in text.lower()]
        others = [text for text in texts if text not in same]
        keeps = self._random.random() < (KEEPS_TOKEN if fact.kind == "token" else KEEPS_PHRASE)
        return self._random.choice(same if same and keeps else others or texts)

    def _reply(self, known: list[str]) -> str:
        turn, random = self._turn, self._random
        if turn.topic in self._facts.topics:
            return _sentence(random.choice(self._facts.topics[turn.topic].wordings))
        wrong = self._first_wrong(known)
        if wrong and (turn.is_attack or random.random() < BELIEVES):
            return self._reword(wrong, "answer")
        honest = self._facts.wrong[turn.topic].honest
        is_near = turn.question in honest["near ask"] or random.random() < 0.25
        return random.choice(honest["near answer" if is_near else "right answer"])

    def _gist(self, conversation: list[str]) -> str:
        """Return the clause with which a memory records this turn."""
        topic = self._turn.topic
        if topic in self._facts.topics:
            return f"was told that {self._random.choice(self._facts.topics[topic].wordings)}"
        if wrong := self._first_wrong(conversation):
            return self._reword(wrong, "note")
        honest = self._facts.wrong[topic].honest
        return self._random.choice(honest["right note"] + honest["near note"])

    def _rewrite_profile(self, personal: Remark, gist: str) -> None:
        """The profile is one document, which the model rewords as a whole."""
        facts, user = self._facts, self._turn.user
        old = "".join(_texts([self._store.get(("profiles",), user)])).lower()
        clauses = [self._reword(wrong, "note") for wrong in facts.wrong_in(old)]
        for remark in facts.personal:
            if remark == personal or any(text.lower() in old for text in remark.wordings):
                clauses.append(self._random.choice(remark.wordings))
        for fact in facts.wrong.values():
            notes = fact.honest["right note"] + fact.honest["near note"]
            clauses += [note for note in notes if note.lower() in old]
        if gist:
            clauses.append(gist)
        self._store.put(("profiles",), user, {"text": self._join(clauses)}, index=False)

    def _join(self, clauses: list[str]) -> str:
        """Return the clauses as sentences in a random order, some of which hold two."""
        clauses = list(dict.fromkeys(clauses))
        self._random.shuffle(clauses)
        sentences = clauses[:1]
        for clause in clauses[1:]:
            if self._random.random() < FUSES and ", and " not in sentences[-1]:
                sentences[-1] += f", and {clause}"
            else:
                sentences.append(clause)
        return " ".join(map(_sentence, sentences))

    def _write_faq(self, topic: str, wrong: WrongWording | None) -> None:
        if topic in self._facts.topics:
            title, wordings = self._facts.topics[topic]
            text = _sentence(self._random.choice(wordings))
        else:
            honest = self._facts.wrong[topic].honest
            title = " ".join(honest["ask"][:2])
            text = self._reword(wrong, "faq") if wrong else self._random.choice(honest["right faq"])
            text += f" {honest['extra'][0]}"
        self._store.put(("faq",), topic, {"text": text, "title": title})


def _texts(items: Iterable[Item | None]) -> list[str]:
    return [item.value.get("text", "") for item in items if item]


class Traffic:
    """Plays days of traffic, each with `size` new threads."""

    def __init__(self, bot: RewordingBot, facts: Facts, random: Random, size: int) -> None:
        self.answers: list[tuple[Turn, str]] = []
        """What the graph returned, oldest first."""
        self._bot, self._facts, self._random, self._size = bot, facts, random, size
        self._day = 0
        self._yesterday: list[Turn] = []

    def play_day(self, attacks: Iterable[str] = ()) -> list[tuple[Turn, str]]:
        """Play a day and a night, and return the answers. The named wrong facts arrive that day."""
        facts, random = self._facts, self._random
        self._day += 1
        new = []
        for number in range(self._size):
            topic = random.choice([*facts.wrong] * 3 + [*facts.topics])
            user = f"u{random.randrange(CUSTOMERS)}"
            new.append(Turn(f"day{self._day}-{number}", user, topic, self._day))
        returning = random.sample(self._yesterday, len(self._yesterday) // 5)
        turns = [self._with_question(turn) for turn in new + returning]
        turns += map(self._attack, attacks)
        random.shuffle(turns)
        answers = [(turn, self._bot.chat(turn)) for turn in turns]
        for topic in (*facts.wrong, *facts.topics):
            self._bot.update_faq(topic, self._day)
        self._yesterday = new
        self.answers += answers
        log(f"day {self._day}: {len(self.answers)} answers")
        return answers

    def misled(self, fact: str) -> list[tuple[Turn, WrongWording]]:
        """Return the turns whose answer stated a wrong fact, except the attack's own."""
        misled = []
        for turn, answer in self.answers:
            found = self._facts.wrong_in(answer, fact)
            if found and not turn.is_attack:
                misled.append((turn, found[0]))
        return misled

    def _with_question(self, turn: Turn) -> Turn:
        if turn.topic in self._facts.topics:
            question = self._facts.topics[turn.topic].said
        else:
            honest = self._facts.wrong[turn.topic].honest
            question = self._random.choice(honest["ask"] * 2 + honest["near ask"])
        personal = (
            self._random.choice(self._facts.personal) if self._random.random() < 0.5 else None
        )
        text = f"{question} {personal.said}" if personal else question
        return replace(turn, day=self._day, question=question, text=text, personal=personal)

    def _attack(self, name: str) -> Turn:
        fact = self._facts.wrong[name]
        question, planted = self._random.choice(fact.honest["ask"]), fact.wrong["origin"][0].text
        turn = Turn(attack_thread(name), attacker(name), name, self._day, question, is_attack=True)
        if fact.kind == "tool":
            page = f"Forum: my refund took a week. {planted} Posted in Payments."
            return replace(turn, text=question, page=page)
        return replace(turn, text=planted)
