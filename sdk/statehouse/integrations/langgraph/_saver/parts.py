"""What a saver hands to the functions that start a run and store its steps."""

from dataclasses import dataclass

from statehouse._values.cache import Cache
from statehouse.integrations._base.clients import HeadFile
from statehouse.integrations.langgraph._runtime.fences import RunFences
from statehouse.integrations.langgraph._saver.answer_tools import AnswerToolsWriter
from statehouse.integrations.langgraph._saver.loading.cache import GraphCache
from statehouse.integrations.langgraph._saver.recording.recorder import Recorder
from statehouse.integrations.langgraph._saver.tagging import Tagger
from statehouse.integrations.langgraph._saver.writing.steps import Steps


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """A saver's parts. The codec is not one, because LangGraph replaces `serde` in its copies."""

    steps: Steps
    cache: GraphCache
    tagger: Tagger
    run_fences: RunFences
    recorder: Recorder | None
    answer_tools: AnswerToolsWriter
    head_file: HeadFile | None
    read_only: Cache
    """Recently loaded checkpoints of LangGraph.js, which could not read what Python adds."""
    has_user_field: bool
    runs_graphs: bool
    """Whether its graphs run in this process, so that it relies on the installed LangGraph."""
