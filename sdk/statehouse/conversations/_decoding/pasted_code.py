"""The parts that make code for a reader to paste safe, in every framework.

Such code may be run unread, late, twice, or by two people at once. So each decision is a name that
the reader must define, and the code is a block that locks its thread, and stops if the thread has
changed. It asks Statehouse for that, not the framework: a second question of the same node, or a
step of a subgraph, leaves a checkpoint's id as it was.
"""

import json
from dataclasses import dataclass, replace
from typing import Final, Self

from statehouse._shared.replicated.resume_lease import RESUME_LEASE
from statehouse.conversations.model import ResumePoint

_CHANGED: Final = '"the thread has changed since this code was made"'


@dataclass(frozen=True, slots=True)
class Guard:
    """The block around pasted code.

    Attributes:
        check_parts: Its start, before and after an agent's id: the lock, and then the check.
        indentation: That of the code inside.
        end: What closes it.
    """

    check_parts: tuple[str, str]
    indentation: str = "    "
    end: str = ""

    @classmethod
    def of_lease(cls, commit_ts: int, client: str = "client", *, is_async: bool = True) -> Self:
        """Return the block that holds a lease, and raises if its agent changed after a commit.

        `client` is the expression for a client.
        """
        start, wait = ("async with", "await ") if is_async else ("with", "")
        check = (
            f', "{RESUME_LEASE}", timeout=0) as lease:\n'
            f"    if {wait}{client}.diff(lease.agent_id, {commit_ts}):\n"
            f"        raise RuntimeError({_CHANGED})\n"
        )
        return cls((f"{start} {client}.lease(", check))

    @classmethod
    def of_typescript(cls, commit_ts: int, client: str = "client") -> Self:
        """Return the same in TypeScript."""
        diff = f"await lease.client.diff(lease.agentId, {{ a: {commit_ts} }})"
        check = (
            f', "{RESUME_LEASE}", async (lease) => {{\n'
            f"  if (({diff}).keys.length > 0)\n"
            f"    throw new Error({_CHANGED});\n"
        )
        return cls((f"await {client}.lease(", check), "  ", "\n});")

    def around(self, agent_id: str, code: str) -> str:
        """Return the whole block for an agent."""
        start = json.dumps(agent_id, ensure_ascii=False).join(self.check_parts)
        return start + self.indentation + self._indented(code) + self.end

    def around_point(self, point: ResumePoint) -> ResumePoint:
        """Return a point whose code runs in this block."""
        before, after = map(self._indented, point.code_parts)
        code_parts = self.indentation + before, after + self.end
        return replace(point, code_parts=code_parts, check_parts=self.check_parts)

    def _indented(self, code: str) -> str:
        """Indent all lines but the first. Quoted data has its line breaks escaped."""
        return code.replace("\n", f"\n{self.indentation}")


def with_lease(point: ResumePoint) -> ResumePoint:
    """Return a point whose Python code runs once."""
    return Guard.of_lease(point.commit_ts).around_point(point)


def decision_names(name: str, count: int) -> list[str]:
    """Return a name for each decision, so that no answer stands for several."""
    return [name] if count == 1 else [f"{name}{number}" for number in range(1, count + 1)]
