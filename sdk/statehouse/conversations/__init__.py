"""Reads what the framework integrations store, in one form for all frameworks.

Each function takes a client first. With a `Statehouse` it returns its result; with an
`AsyncStatehouse`, await it.

`read` returns a conversation with its messages and steps, and `find_threads` lists threads by their
user, metadata, status and last activity. `find_runs` summarizes their runs. `written_by` and
`impact` connect a thread with the memories that it wrote and read. To support another framework,
implement a `Decoder`, and call `tag_thread` in the transactions that write its threads.

Stored data is untrusted. Nothing here imports a framework, or imports or calls anything that the
data names. A value that cannot be decoded becomes a `Placeholder`.
"""

from statehouse.conversations._attribution.attribution import impact, written_by
from statehouse.conversations._chat_history.history import chat_history
from statehouse.conversations._decoding.decoders import Decoder, is_framework_key
from statehouse.conversations._decoding.sessions import Entry, SessionDecoder
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import tag_thread
from statehouse.conversations._settings.answer_tools import set_answer_tools
from statehouse.conversations._threads.forking import ConversationFork, fork
from statehouse.conversations._threads.reading import decode_commits, list_paths, read
from statehouse.conversations._threads.runs import RunSummary, ToolUse, find_runs
from statehouse.conversations._threads.threads import find_threads
from statehouse.conversations.model import (
    AbandonedBranch,
    AgentCommit,
    Billing,
    Block,
    ChatHistory,
    Conversation,
    ConversationDiff,
    ConversationRun,
    DecodedCommit,
    HistoryGap,
    HistoryMessage,
    Interrupt,
    Message,
    Placeholder,
    ResumePoint,
    Step,
    Thread,
    TokenUsage,
    ToolCall,
)
from statehouse.conversations.users import User

__all__ = [
    "AbandonedBranch",
    "AgentCommit",
    "Billing",
    "Block",
    "ChatHistory",
    "Conversation",
    "ConversationDiff",
    "ConversationFork",
    "ConversationRun",
    "DecodedCommit",
    "Decoder",
    "Entry",
    "HistoryGap",
    "HistoryMessage",
    "Interrupt",
    "Message",
    "Placeholder",
    "ResumePoint",
    "RunSummary",
    "SessionDecoder",
    "Source",
    "Step",
    "Thread",
    "TokenUsage",
    "ToolCall",
    "ToolUse",
    "User",
    "chat_history",
    "decode_commits",
    "find_runs",
    "find_threads",
    "fork",
    "impact",
    "is_framework_key",
    "list_paths",
    "read",
    "set_answer_tools",
    "tag_thread",
    "written_by",
]
