"""Recognizes what gRPC reports to an event loop about the other loops of its process."""

import asyncio


def is_about_another_loop(message: str, error: BaseException | None) -> bool:
    """Return whether gRPC failed to deliver an event that belongs to another loop.

    All loops of a process share gRPC's poller. If an earlier test closed its loop just after it
    cancelled a call, the poller reports "Event loop is closed" on this one. If the loop of another
    thread takes an event first, it reports BlockingIOError.
    """
    is_from_poller = "PollerCompletionQueue._handle_events" in message
    is_for_closed_loop = isinstance(error, RuntimeError) and str(error) == "Event loop is closed"
    return is_from_poller and (is_for_closed_loop or isinstance(error, BlockingIOError))


class OwnErrorsLoop(asyncio.SelectorEventLoop):
    """Reports only its own errors, because anyio fails the running test for each."""

    def call_exception_handler(self, context):
        if not is_about_another_loop(context.get("message", ""), context.get("exception")):
            super().call_exception_handler(context)
