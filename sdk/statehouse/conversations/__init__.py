"""Reads what the framework integrations store, in one form for all frameworks.

Each function takes a client first. With a `Statehouse` it returns its result; with an
`AsyncStatehouse`, await it.

Stored data is untrusted. Nothing here imports a framework, or imports or calls anything that the
data names. A value that cannot be decoded becomes a `Placeholder`.
"""

from statehouse.conversations.attribution import impact, written_by
from statehouse.conversations.decoders import Decoder, is_framework_key
from statehouse.conversations.model import (
    AgentCommit,
    Conversation,
    ConversationDiff,
    ConversationRun,
    DecodedCommit,
    Interrupt,
    Message,
    Placeholder,
    ResumePoint,
    Step,
    Thread,
    TokenUsage,
    ToolCall,
)
from statehouse.conversations.reading import decode_commits, list_paths, read
from statehouse.conversations.sessions import Entry, SessionDecoder
from statehouse.conversations.source import Source
from statehouse.conversations.tagging import tag_thread
from statehouse.conversations.threads import find_threads
from statehouse.conversations.users import User

__all__ = [
    "AgentCommit",
    "Conversation",
    "ConversationDiff",
    "ConversationRun",
    "DecodedCommit",
    "Decoder",
    "Entry",
    "Interrupt",
    "Message",
    "Placeholder",
    "ResumePoint",
    "SessionDecoder",
    "Source",
    "Step",
    "Thread",
    "TokenUsage",
    "ToolCall",
    "User",
    "decode_commits",
    "find_threads",
    "impact",
    "is_framework_key",
    "list_paths",
    "read",
    "tag_thread",
    "written_by",
]
