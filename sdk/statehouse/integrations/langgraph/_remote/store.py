"""The store for a graph that runs in another process, such as one of LangGraph.js.

It keeps nothing between calls. The caller names its step and supplies the vectors, and carries the
step's reads and writes to its saver. See docs/design/integrations.md#the-store-of-langgraphjs.
"""

from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from langchain_core.embeddings import Embeddings
from langgraph.store.base import PutOp

from statehouse import AsyncStatehouse, InvalidRequestError, StatehouseError, StateResult
from statehouse._client.algorithms.search.refusals import RefusedTextError
from statehouse._toolkit.cluster import Location, location_of
from statehouse.errors import EmbeddingError
from statehouse.integrations._base.fence import Fence
from statehouse.integrations.langgraph._format.thread_ids import thread_agent
from statehouse.integrations.langgraph._runtime.recorded_reads import (
    CallingStep,
    Recorder,
    StepName,
    latest_checkpoint,
    own_labels,
)
from statehouse.integrations.langgraph._runtime.step_inputs import Inputs, StepInputs, Task
from statehouse.integrations.langgraph._store.store import StatehouseStore
from statehouse.integrations.langgraph._store.writer import Attempt


class RemoteTask(NamedTuple):
    """A task whose saver records provenance.

    Attributes:
        task: The task.
        saver: Where its thread is stored.
        reads: If it has returned: the namespace, agent, record and rank of each read since.
        fences: Those of its run's thread, and of the runs that started it.
    """

    task: Task
    saver: Location
    reads: Sequence[tuple[str, str, StateResult, int]] = ()
    fences: Sequence[Fence] = ()


class RemoteStep(NamedTuple):
    """The step that calls the store.

    Attributes:
        name: Its thread, node and number.
        task: Its task, if its saver records provenance.
        is_job: Whether it has no saver at all, and only its config names the thread.
        users: The ids of the users that its config names.
        tenants: Their tenants, each as NAME=VALUE.
    """

    name: StepName = StepName()
    task: RemoteTask | None = None
    is_job: bool = False
    users: Sequence[str] = ()
    tenants: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Vectors:
    """What the caller's embedding model has computed so far, by text.

    A document that the model has refused has an empty vector.
    """

    documents: Mapping[str, list[float]] = field(default_factory=dict)
    queries: Mapping[str, list[float]] = field(default_factory=dict)


class MissingVectorsError(Exception):
    """The batch needs the vectors of these texts. Nothing was written."""

    def __init__(self, documents: Sequence[str] = (), queries: Sequence[str] = ()) -> None:
        super().__init__("the caller has not embedded all texts")
        self.documents, self.queries = list(documents), list(queries)


_vectors: ContextVar[Vectors] = ContextVar("vectors")


class _SuppliedEmbeddings(Embeddings):
    """Looks texts up in the vectors of the current call."""

    def embed_documents(self, texts: list[str]) -> list[list[float]]:
        known, texts = _vectors.get().documents, list(map(_well_formed, texts))
        if missing := [text for text in dict.fromkeys(texts) if text not in known]:
            raise MissingVectorsError(documents=missing)
        if not all(known[text] for text in texts):
            raise RefusedTextError("the caller's model refused a text")
        return [known[text] for text in texts]

    def embed_query(self, text: str) -> list[float]:
        known, text = _vectors.get().queries, _well_formed(text)
        if text not in known:
            raise MissingVectorsError(queries=[text])
        return known[text]


class RemoteStore(StatehouseStore):
    """A `StatehouseStore` whose `index` has no "embed"."""

    def __init__(
        self, client: AsyncStatehouse, index: Mapping[str, Any] | None, erase_on_delete: bool
    ) -> None:
        config: Any = None if index is None else {**index, "embed": _SuppliedEmbeddings()}
        super().__init__(client, index=config, erase_on_delete=erase_on_delete)

    async def run(
        self,
        ops: list[Any],
        step: RemoteStep,
        vectors: Vectors,
        attempt: Attempt,
    ) -> tuple[list[Any], Inputs]:
        """Run a batch like `abatch`. Return its results, and what the saver must record.

        Raises:
            MissingVectorsError: Repeat the call with more vectors.
            InvalidRequestError: An operation or a vector is invalid.
        """
        inputs = StepInputs()
        puts = [op for op in ops if isinstance(op, PutOp)]
        step_of = partial(_calling_step, step, inputs, bool(puts))
        token = _vectors.set(vectors)
        try:
            results = await self._batch(self._client, ops, False, step_of, attempt)
        except EmbeddingError as error:
            if isinstance(error.__cause__, MissingVectorsError):
                raise error.__cause__ from None
            raise InvalidRequestError(str(error)) from None
        except StatehouseError:
            # A read may have failed, although an earlier attempt has written.
            attempt.take_first_key(self._client, puts, self._erase_on_delete)
            raise
        finally:
            _vectors.reset(token)
        return results, Inputs() if step.task is None else inputs.peek(step.task.task)


async def _calling_step(
    step: RemoteStep, inputs: StepInputs, has_puts: bool, client: AsyncStatehouse
) -> CallingStep:
    name, remote, location = step.name, step.task, location_of(client)
    labels = own_labels(name.thread_id, step.users)
    calling_step = partial(CallingStep, name, location, users=step.users, tenants=step.tenants)
    if step.is_job and has_puts:
        # The caller cannot tell whether a job has ended, so this may be a worker that it started.
        _, fence = await latest_checkpoint(client, thread_agent(name.thread_id))
        return calling_step(fences=[fence] if fence else [], fenced_labels=labels)
    # Versions and commit numbers mean nothing in another cluster.
    if remote is None or remote.saver.cluster_id != location.cluster_id:
        return calling_step()
    inputs.location = remote.saver
    for namespace, agent_id, record, rank in remote.reads:
        inputs.add(remote.task, namespace, [(agent_id, record, rank)])
    return calling_step(
        [Recorder(inputs, remote.task)],
        fences=remote.fences,
        fenced_labels=labels if remote.task.has_returned else None,
    )


def _well_formed(text: str) -> str:
    """Replace unpaired surrogates, which no model accepts."""
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
