#!/usr/bin/env python3
"""A crash-safe research agent that answers questions about a directory, step by step.

Every step is stored in Statehouse. Kill the agent or a node at any time, and `resume` continues at
the same step. Without a command, it runs interactively: ask, resume, replay, reset, quit.
Environment: AGENT_ID (default "researcher"), STATEHOUSE_URL, STATEHOUSE_NAMESPACE.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import subprocess
import sys
from pathlib import Path

from memory import Memory, Session
from planner import FINAL, NOTE, Action, ModelPlanner, PlanError, Planner, RulePlanner, Step
from tools import Toolbox

from statehouse import ConflictError, Statehouse, StatehouseError

STEPS_MAX = 100
QUESTION = "Where does the documentation explain 'approval'?"


class Console:
    """Prints progress as text or, with `as_json`, as one JSON line per commit."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json

    def acknowledged(self, kind: str, commit_ts: int, versions: dict[str, int]) -> None:
        if self._as_json:
            line = {"what": kind, "commit_ts": commit_ts, "versions": versions}
            print(json.dumps(line), flush=True)

    def info(self, text: str) -> None:
        if not self._as_json:
            print(text, flush=True)


class Agent:
    """Works on one question, using only the state in its memory."""

    def __init__(self, memory: Memory, options: argparse.Namespace, console: Console) -> None:
        self._memory = memory
        self._options = options
        self._console = console

    def ask(self, question: str) -> int:
        directory = str(Path(self._options.directory).resolve())
        planner = self._planner(Toolbox(Path(directory), self._options.reports))
        return self._work(self._memory.start(question, directory, planner.outline(question)))

    def resume(self) -> int:
        session = self._memory.current()
        if session is None:
            self._console.info("No question has been asked yet.")
            return 1
        self._console.info(f"Session {session.id}, {len(session.steps)} steps: {session.question}")
        return self._work(session)

    def _work(self, session: Session) -> int:
        tools = Toolbox(Path(session.directory), self._options.reports)
        planner = self._planner(tools)
        while session.answer is None:
            if len(session.steps) >= STEPS_MAX:
                raise PlanError(f"no answer after {STEPS_MAX} steps: ask a narrower question")
            self._pause()
            try:
                session = self._step(session, planner, tools)
            except ConflictError:
                # Another process recorded this step. Continue from its state.
                session = self._memory.current() or session
        self._console.info(f"\n{session.answer}")
        return 0

    def _step(self, session: Session, planner: Planner, tools: Toolbox) -> Session:
        steps = list(session.steps)
        if steps and steps[-1].result is None:
            action = steps.pop().action
        else:
            action = planner.next_action(session.question, steps)
            self._memory.decide(session, len(steps) + 1, action)
        number = len(steps) + 1
        self._console.info(f"{number:>3}  {action.tool}  {action.why}")
        done = Step(action, self._execute(session, action, tools))
        self._memory.finish(session, number, done)
        answer = action.arguments["text"] if action.tool == FINAL else None
        return Session(session.id, session.question, session.directory, [*steps, done], answer)

    def _execute(self, session: Session, action: Action, tools: Toolbox) -> dict[str, object]:
        if action.tool in (NOTE, FINAL):
            return {"text": str(action.arguments["text"])}
        arguments = dict(action.arguments)
        if action.tool == "write_report":
            # Name the file after the session, so that repeating the step overwrites it.
            arguments["name"] = f"{session.id}-{arguments['name']}"
        return tools.run(action.tool, arguments)

    def _pause(self) -> None:
        # Lets a user or a test inject a failure between steps.
        if self._options.step_by_step and not sys.stdin.readline():
            raise KeyboardInterrupt

    def _planner(self, tools: Toolbox) -> Planner:
        if not self._options.model:
            return RulePlanner()
        module, _, function = self._options.model.partition(":")
        return ModelPlanner(getattr(importlib.import_module(module), function), tools.names)


def run_command(
    client: Statehouse, options: argparse.Namespace, command: str, question: str
) -> int:
    """Run one command and return its exit code."""
    console = Console(as_json=options.json)
    memory = Memory(client, options.agent_id, console.acknowledged)
    agent = Agent(memory, options, console)
    match command:
        case "ask":
            return agent.ask(question or QUESTION)
        case "resume":
            return agent.resume()
        case "replay":
            # `statehousectl replay` shows what each commit changed. It reads the same environment.
            replay = [sys.executable, "-m", "statehouse.cli", "replay", options.agent_id]
            return subprocess.call([*replay, "--verbose"] if options.verbose else replay)
        case "reset":
            console.info(f"Deleted {memory.reset()} keys; their history is kept.")
        case _:
            print(
                f"unknown command {command!r}: use ask, resume, replay, reset or quit",
                file=sys.stderr,
            )
            return 2
    return 0


def interact(client: Statehouse, options: argparse.Namespace) -> int:
    """Read and run commands until quit or end of input."""
    current = Memory(client, options.agent_id, Console(as_json=False).acknowledged).current()
    if current is not None and current.answer is None:
        print(f"There is an unanswered question: {current.question}\nType resume to continue.")
    while True:
        try:
            command, _, question = input("agent> ").strip().partition(" ")
        except EOFError:
            return 0
        if command in ("quit", "exit"):
            return 0
        if command:
            try:
                run_command(client, options, command, question)
            except (StatehouseError, PlanError) as error:
                print(f"agent: {error}", file=sys.stderr)


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", nargs="?", choices=["ask", "resume", "replay", "reset"])
    parser.add_argument("question", nargs="?", default="", help=f"default: {QUESTION}")
    parser.add_argument("--directory", default=".", help="directory to examine")
    parser.add_argument("--reports", type=Path, default=Path("reports"), help="output directory")
    parser.add_argument("--model", help="module:function, prompt to text; default: built-in rules")
    parser.add_argument("--step-by-step", action="store_true", help="wait for Enter before a step")
    parser.add_argument("--json", action="store_true", help="print one JSON line per commit")
    parser.add_argument("--verbose", action="store_true", help="show full values in replay")
    parser.add_argument("--agent-id", default=os.environ.get("AGENT_ID", "researcher"))
    return parser.parse_args(arguments)


def main() -> int:
    options = parse()
    try:
        with Statehouse() as client:
            if options.command is None:
                return interact(client, options)
            return run_command(client, options, options.command, options.question)
    except (StatehouseError, PlanError) as error:
        print(f"agent: {error}\nRun `resume` to continue from the last step.", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        # The reader has exited (`| head`), so discard buffered output.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 141


if __name__ == "__main__":
    sys.exit(main())
