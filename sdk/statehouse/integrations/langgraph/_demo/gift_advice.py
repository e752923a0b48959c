"""A second bot, whose answer is wrong because it trims the customer's first message away."""

from typing import Any, Final

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage, SystemMessage, trim_messages
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.graph import START, MessagesState, StateGraph

GIFT_THREAD: Final = "gift"
_CUSTOMER: Final = "kim"
_QUESTIONS: Final = (
    "My sister is allergic to wool.",
    "Do you wrap gifts?",
    "Which blanket should I give her?",
)
_PROMPT: Final = "You advise the customers of Nordlys on gifts."
_MESSAGES_SENT: Final = 3


class _Adviser(BaseChatModel):
    """Answers from its prompt alone. It avoids wool if it is told of the allergy."""

    model: str = "scripted"

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def _generate(self, messages: list[BaseMessage], *_: Any, **__: Any) -> ChatResult:
        question = messages[-1].text
        knows_of_allergy = any("allergic" in message.text for message in messages)
        if "blanket" in question:
            reply = f"Our {'cotton' if knows_of_allergy else 'wool'} blanket is a lovely gift."
        elif "wrap" in question:
            reply = "Yes, free of charge."
        else:
            reply = "I will keep that in mind."
        return ChatResult(generations=[ChatGeneration(message=AIMessage(reply))])


def play_gift_advice(saver: BaseCheckpointSaver[Any]) -> None:
    """Hold the conversation, in the thread `GIFT_THREAD`."""
    model = _Adviser()

    def answer(state: MessagesState) -> dict[str, Any]:
        recent = trim_messages(state["messages"], max_tokens=_MESSAGES_SENT, token_counter=len)
        return {"messages": [model.invoke([SystemMessage(_PROMPT), *recent])]}

    builder = StateGraph(MessagesState).add_node("answer", answer).add_edge(START, "answer")
    graph: Any = builder.compile(checkpointer=saver)
    config: RunnableConfig = {"configurable": {"thread_id": GIFT_THREAD, "user_id": _CUSTOMER}}
    for question in _QUESTIONS:
        graph.invoke({"messages": [question]}, config)
