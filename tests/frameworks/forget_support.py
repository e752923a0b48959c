"""Helpers for the tests of forgetting a customer."""

CONFIRMED = ("--yes", "--reason", "request 4711")
JSON = (*CONFIRMED, "-o", "json")
EMAIL = "ada@example.com"


def names(report, *states):
    if isinstance(report, dict):
        return sorted(item["name"] for state in states for item in report[state])
    return sorted(item.name for item in report.having(*states))


def history_of(client):
    return str([event.to_dict() for event in client.replay()])
