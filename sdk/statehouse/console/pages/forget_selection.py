"""The fields of the Forget form that say who is meant: the tenant, and the memories.

The URL has the selection that is previewed. If the fields differ from it, the form is sent on to
the URL that they describe.
"""

from collections.abc import Sequence
from typing import Final

from statehouse.console.forms import Form
from statehouse.console.request_context import RequestContext
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.conversations.users import TENANT_NAMES
from statehouse.forgetting._customer.request import Request, other_conditions

_TENANT_FIELD: Final = "select-tenant-"
_MEMORIES_FIELD: Final = "select-memories-"


def tenants_in(thread_filter: ThreadFilter) -> list[str]:
    """Return the conditions that have a Tenant field. Beside a user, any metadata may be one."""
    names = other_conditions(thread_filter) if thread_filter.user else TENANT_NAMES
    return [text for text in thread_filter.where if text.partition("=")[0] in names]


def customer_of(request: Request) -> object:
    """Return what the form's choices belong to. Adding memories does not change it."""
    conditions = {name: sorted(values) for name, values in request.filter.query().items()}
    return conditions or request.memories[0]


def is_part_of_selection(field: str) -> bool:
    """Return whether a field is one of these, or the button Select."""
    return field == "preview" or field.startswith((_TENANT_FIELD, _MEMORIES_FIELD))


def edited_address(context: RequestContext, request: Request, form: Form) -> str:
    """Return the URL of the selection in a form's fields, or "" if that is the request's own."""
    if not any(name.startswith(_MEMORIES_FIELD) for name in form):
        return ""  # The page of a result has no such fields.
    shown = tenants_in(request.filter)
    where = [text for text in request.filter.where if text not in shown]
    for text in _entered(form, _TENANT_FIELD, shown):
        where.append(text if text in shown else "=".join(map(str.strip, text.split("=", 1))))
    memories = _entered(form, _MEMORIES_FIELD, request.memories)
    if set(where) == set(request.filter.where) and set(memories) == set(request.memories):
        return ""
    return context.link("forget", **request.filter.query() | {"where": where}, memories=memories)


def _entered(form: Form, prefix: str, shown: Sequence[str]) -> list[str]:
    """Return the texts in some fields. One that was left as it was shown keeps its exact form."""
    # A field of one line drops line breaks.
    exact = {text.replace("\r", "").replace("\n", ""): text for text in shown}
    texts = [
        exact.get(text, text.strip()) for name, text in form.items() if name.startswith(prefix)
    ]
    return list(filter(None, texts))
