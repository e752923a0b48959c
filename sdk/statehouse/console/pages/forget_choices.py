"""The decisions of the Forget form. Each names the items that it listed, and decides no others.

The hidden field `choices` is a JSON list with each choice's `Choice.covered`, and `decision-N` is
`erase` or `keep` for the choice at that position.
"""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import get_args

from statehouse import InvalidRequestError
from statehouse.console import forms
from statehouse.console.forms import Form
from statehouse.forgetting._customer.items import OWN_KEYS_GROUP, GapKind, Item, own_keys_in
from statehouse.forgetting._customer.report import Report
from statehouse.forgetting._customer.request import Request, parse_acceptances


@dataclass(slots=True)
class Choice:
    """Some items that are erased or kept together.

    Attributes:
        name: That of their group, or of the only item.
        decision: `erase`, `keep`, or "" if there is none yet.
        items: The items.
        covered: The names that it decides, each with why it is shared, or "" if it is not.
    """

    name: str
    decision: str
    items: list[Item] = field(default_factory=list)
    covered: dict[str, str] = field(default_factory=dict)


def choices_in(report: Report, form: Form) -> list[Choice]:
    """Return what needs a decision or has one, which can still be changed.

    What has joined a group since the group was decided is a choice of its own.
    """
    decisions: dict[tuple[str, str], str] = {}
    with suppress(InvalidRequestError):
        decisions = _decisions(form)
    choices: dict[tuple[str, str], Choice] = {}
    for item in report.having("proposed", "shared", "kept", "selected"):
        for group, name, why_shared in _subjects(item):
            decision = decisions.get((name, why_shared), "")
            if item.state == "kept":
                decision = "keep"
            if decision or item.state != "selected":
                choice = choices.setdefault((group, decision), Choice(group, decision))
                choice.items.append(item)
                choice.covered[name] = why_shared
    return list(choices.values())


def _subjects(item: Item) -> list[tuple[str, str, str]]:
    """Return the group, the name and the reason for being shared of what an item stands for."""
    # Once they are accepted, an agent's own keys go with its thread, and are no item of their own.
    has_own_keys = item.group == OWN_KEYS_GROUP and item.kind != "keys"
    if item.is_shared:
        subjects = [(item.name, item.name, item.why)]
    else:
        subjects = [(item.name if has_own_keys else item.group or item.name, item.name, "")]
    if has_own_keys:
        subjects += [(OWN_KEYS_GROUP, own_keys_in(agent).name, "") for agent in item.agent_ids]
    return subjects


def _decisions(form: Form) -> dict[tuple[str, str], str]:
    """Return a form's decisions, by the name of an item and why it was shown as shared."""
    decisions = {}
    for position, covered in enumerate(forms.json_in(form, "choices", list[dict[str, str]]) or ()):
        if (decision := form.get(f"decision-{position}", "")) in ("erase", "keep"):
            decisions.update(dict.fromkeys(covered.items(), decision))
    return decisions


def decided(request: Request, form: Form) -> Request:
    """Return a request with a form's decisions, its texts to check, and the gaps that it accepts.

    Raises:
        InvalidRequestError: One of those is invalid.
    """
    decisions = _decisions(form)
    to_erase = dict(subject for subject, decision in decisions.items() if decision == "erase")
    accepted = [kind for kind in get_args(GapKind) if f"accept-{kind}" in form]
    return replace(
        request,
        erase=frozenset(to_erase),
        erase_shared={name: why for name, why in to_erase.items() if why},
        keep=frozenset(name for (name, _), decision in decisions.items() if decision == "keep"),
        checks=checks_in(form),
        accept=parse_acceptances(f"{kind}={form.get(f'count-{kind}', '')}" for kind in accepted),
    )


def checks_in(form: Form) -> tuple[str, ...]:
    """Return the texts that a form asks to search for."""
    return tuple(filter(None, map(str.strip, form.get("checks", "").splitlines())))


def confirmed(request: Request, form: Form) -> set[str]:
    """Return the names that a form listed as to be erased, or for which Erase was chosen."""
    return {*(forms.json_in(form, "confirmed", list[str]) or ()), *request.erase}
