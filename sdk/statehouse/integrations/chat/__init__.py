"""A message log for any agent loop, whose steps record what they read and wrote."""

from typing import TYPE_CHECKING

from statehouse.integrations._base.exports import lazy_exports

if TYPE_CHECKING:
    from statehouse.integrations.chat.aio import AsyncChat, AsyncChatStep
    from statehouse.integrations.chat.blocking import Chat, ChatStep
    from statehouse.integrations.chat.log import ChatCommit, ChatPage
else:
    __getattr__ = lazy_exports(
        __name__,
        None,
        AsyncChat="aio",
        AsyncChatStep="aio",
        Chat="blocking",
        ChatStep="blocking",
        ChatCommit="log",
        ChatPage="log",
    )

__all__ = ["AsyncChat", "AsyncChatStep", "Chat", "ChatCommit", "ChatPage", "ChatStep"]
