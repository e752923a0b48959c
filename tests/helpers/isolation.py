"""A pytest plugin that keeps a test from failing because of an earlier one."""

import asyncio

import pytest
from statehouse.testing import Server


def _is_about_another_loop(message: str, error: BaseException | None) -> bool:
    """Return whether gRPC failed to deliver an event that belongs to another loop.

    All loops of a process share gRPC's poller. If an earlier test closed its loop just after it
    cancelled a call, the poller reports "Event loop is closed" on this one. If the loop of another
    thread takes an event first, it reports BlockingIOError.
    """
    is_from_poller = "PollerCompletionQueue._handle_events" in message
    is_for_closed_loop = isinstance(error, RuntimeError) and str(error) == "Event loop is closed"
    return is_from_poller and (is_for_closed_loop or isinstance(error, BlockingIOError))


@pytest.fixture(scope="session", autouse=True)
def _loops_report_only_their_own_errors():
    """Changes the class, because tests, pytest's plugins and frameworks all create loops."""
    report = asyncio.BaseEventLoop.call_exception_handler

    def report_own_error(loop, context):
        if not _is_about_another_loop(context.get("message", ""), context.get("exception")):
            report(loop, context)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.BaseEventLoop, "call_exception_handler", report_own_error)
        yield


@pytest.fixture
def own_node():
    """A new node, for a test that reads the global commit number.

    On a shared node, that moves whenever a lease or a TTL of an earlier test expires.
    """
    with Server() as server:
        yield server
