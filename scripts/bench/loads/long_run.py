"""One long run of a coding agent, on `create_agent` or deepagents, with a scripted model.

The mix of tools and the sizes of their arguments and results follow a recorded run of 434 model
calls. With deepagents the file tools are its own, so the files are part of the state.
"""

import math
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

from deepagents import create_deep_agent
from deepagents.backends.utils import create_file_data
from langchain.agents import create_agent
from langchain.agents.middleware import SummarizationMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, HumanMessage
from langchain_core.outputs import ChatGeneration, ChatResult

from scripts.bench.loads.conversations import ENGLISH
from scripts.bench.loads.langgraph import Backend, backend
from scripts.bench.timing import Timer

TOOL_WEIGHTS: Final = {"bash": 204, "edit_file": 124, "read_file": 104, "write_file": 16}
FILES: Final = 11
FILE_CHARS: Final = 18_000
LINE_CHARS: Final = 60
TEXT_CHARS_MAX: Final = 50_000
CONTEXT_TOKENS: Final = 200_000
CONFIG: Final = {"configurable": {"thread_id": "run"}, "recursion_limit": 10_000}


def _english(rng: random.Random, chars: int) -> str:
    """Return lines from random places of a manual, so that long texts do not repeat each other."""
    starts = [rng.randrange(len(ENGLISH) - LINE_CHARS) for _ in range(chars // LINE_CHARS + 1)]
    return "\n".join(ENGLISH[start : start + LINE_CHARS] for start in starts)[:chars]


def _size(rng: random.Random, median: int, mean: int) -> int:
    """Draw from a log-normal distribution: most texts are short, and a few are very long."""
    sigma = math.sqrt(2 * math.log(mean / median))
    return min(math.ceil(rng.lognormvariate(math.log(median), sigma)), TEXT_CHARS_MAX)


def _initial_files() -> dict[str, str]:
    rng = random.Random(0)
    return {f"/src/{number}.py": _english(rng, FILE_CHARS) for number in range(FILES)}


def _tool_calls(count: int) -> list[dict[str, Any]]:
    """Plan the run. Each edit replaces a passage that its file has at that time."""
    rng, files, calls = random.Random(1), _initial_files(), []
    for number in range(count):
        (name,) = rng.choices(list(TOOL_WEIGHTS), list(TOOL_WEIGHTS.values()))
        path = rng.choice(list(files))
        arguments: dict[str, Any]
        if name == "bash":
            arguments = {"command": _english(rng, _size(rng, 125, 190))}
        elif name == "read_file":
            arguments = {"file_path": path, "limit": _size(rng, 2400, 6200) // LINE_CHARS + 1}
        elif name == "write_file":
            path = f"/src/new_{number}.py"
            files[path] = _english(rng, _size(rng, 4800, 11_000))
            arguments = {"file_path": path, "content": files[path]}
        else:
            chars = LINE_CHARS + _size(rng, 240, 770)
            start = rng.randrange(max(len(files[path]) - chars, 1))
            old, new = files[path][start : start + chars], _english(rng, chars)
            files[path] = files[path].replace(old, new)
            arguments = {"file_path": path, "old_string": old, "new_string": new}
        calls.append({"name": name, "args": arguments, "id": f"call-{number}"})
    return calls


def bash(command: str) -> str:
    """Run a command."""
    rng = random.Random(command)
    return _english(rng, _size(rng, 380, 950))


def _file_tools() -> list[Any]:
    """Return tools for `create_agent`, whose files are outside its state."""
    files = _initial_files()

    def read_file(file_path: str, limit: int) -> str:
        """Read the first lines of a file."""
        return "\n".join(files[file_path].splitlines()[:limit])

    def write_file(file_path: str, content: str) -> str:
        """Create a file."""
        files[file_path] = content
        return f"Updated file {file_path}"

    def edit_file(file_path: str, old_string: str, new_string: str) -> str:
        """Replace a passage of a file."""
        return write_file(file_path, files[file_path].replace(old_string, new_string))

    return [read_file, write_file, edit_file]


class _Model(BaseChatModel):
    """Makes the next of its tool calls, and then answers. Without tools, it writes a summary."""

    calls: list[dict[str, Any]]
    has_tools: bool = False

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, *_: Any, **__: Any) -> "_Model":
        return self.model_copy(update={"has_tools": True})

    def _generate(self, messages: list[Any], *_: Any, **__: Any) -> ChatResult:
        last = messages[-1]
        number = int(last.tool_call_id.removeprefix("call-")) + 1 if last.type == "tool" else 0
        rng = random.Random(f"answer {number}")
        if self.has_tools:
            text = _english(rng, _size(rng, 40, 240))
            answer = AIMessage(text, tool_calls=self.calls[number : number + 1])
        else:
            answer = AIMessage(_english(rng, 4000))
        return ChatResult(generations=[ChatGeneration(message=answer)])


class LongRun:
    """A single run, which the benchmark advances in stages."""

    def __init__(self, persistence: Backend, agent: str, model_calls: int) -> None:
        calls = _tool_calls(model_calls - 1)
        model = _Model(calls=calls, profile={"max_input_tokens": CONTEXT_TOKENS})
        state: dict[str, Any] = {"messages": [HumanMessage("Refactor the project.")]}
        saver = persistence.saver()
        if agent == "deepagents":
            self._graph = create_deep_agent(model, [bash], checkpointer=saver)
            files = _initial_files()
            state["files"] = {path: create_file_data(text) for path, text in files.items()}
        else:
            # These are the thresholds of deepagents.
            summaries = SummarizationMiddleware(
                model, trigger=("fraction", 0.85), keep=("fraction", 0.1)
            )
            tools = [bash, *_file_tools()]
            self._graph = create_agent(model, tools, middleware=[summaries], checkpointer=saver)
        self._persistence = persistence
        self._live: dict[str, Any] = {}
        # With "sync", no stage leaves its writes to the next one.
        self._events = self._graph.astream(
            state, CONFIG, stream_mode=["updates", "values"], durability="sync"
        )

    async def advance(self, model_calls: int | None) -> None:
        """Run this many more model calls, or to the end."""
        count = 0
        async for mode, event in self._events:
            if mode == "values":
                self._live = event
            elif "model" in event:
                count += 1
            if count == model_calls:
                return
        if model_calls is not None:
            raise RuntimeError("the run ended early")

    async def load_ms(self) -> float:
        """Time `aget_state` with a new saver, and check its result against the run's."""
        graph = self._graph.copy({"checkpointer": self._persistence.new_saver()})
        with Timer() as timer:
            stored = (await graph.aget_state(CONFIG)).values
        if any(stored.get(name) != self._live.get(name) for name in ("messages", "files")):
            raise RuntimeError("the stored state differs from the run's")
        if any(getattr(message, "status", "") == "error" for message in stored["messages"]):
            raise RuntimeError("a tool call failed")
        return timer.ms


@asynccontextmanager
async def long_run(
    _process: int, endpoint: dict[str, Any], agent: str, model_calls: int
) -> AsyncIterator[LongRun]:
    async with backend(endpoint, pool_size=1) as persistence:
        yield LongRun(persistence, agent, model_calls)
