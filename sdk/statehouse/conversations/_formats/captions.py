"""The words that decoders show although the framework did not store them."""

from enum import Enum


class Caption(Enum):
    """A text that a decoder puts into a conversation, such as `denied` for `approved: false`.

    Decoders take all such words from here. A thread search finds them, so it must know that the
    node, which searches the stored data, cannot.
    """

    APPROVED = "approved"
    DENIED = "denied"
    REJECTED = "rejected"
    UNKNOWN_ERROR = "unknown error"
    MODEL_ERROR = "the model reported an error"
    SEND_NODE = "node"
    SEND_ARGUMENT = "arg"
