"""Ties a confirmation to the request that its page previewed.

A person can change a field after the preview, and then confirm. So all fields of a page are in one
form, whose hidden field `previewed` identifies the request that was previewed. The server compares
it with the request that the fields make now, and writes only if they are equal.

A form's *choices*, such as Erase or Keep, are no part of that request: each stands beside what it
decides, and needs no further preview. They hold only for one *subject*, such as a customer.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Final, Self

from statehouse import InvalidRequestError
from statehouse.console.formatting import visible_text
from statehouse.console.request_context import RequestContext

FIELDS_CHANGED: Final = (
    "the fields differ from what was previewed, so nothing was written; check this preview"
)


class OtherSubjectError(InvalidRequestError):
    """A form was filled in for another subject, so its choices must be dropped."""


@dataclass(frozen=True, slots=True)
class Asked:
    """Identifies what a page asks for. As text, it is the value of the field `previewed`."""

    subject: str
    request: str

    @classmethod
    def of(cls, context: RequestContext, *texts: str, subject: object = None) -> Self:
        """Identify a request by the page's address, and the texts in the fields that shape it.

        Its subject is that address, unless another is given.
        """
        query = [pair for pair in context.request.query_params.multi_items() if pair[0] != "ns"]
        page = context.namespace, context.request.url.path
        # A browser sends a text back as the page showed it, and with its own line breaks.
        typed = [visible_text(text.replace("\r\n", "\n").strip()) for text in texts]
        return cls(digest((page, subject or sorted(query))), digest((sorted(query), typed)))

    def __str__(self) -> str:
        return f"{self.subject} {self.request}"

    def was_previewed_in(self, form: Mapping[str, str]) -> bool:
        """Return whether the page of a form previewed this request."""
        return form.get("previewed") == str(self)

    def is_confirmed_by(self, form: Mapping[str, str]) -> bool:
        """Return True if a form confirms this request, and False if it asks for a preview.

        Raises:
            OtherSubjectError: Its page was about another subject.
            InvalidRequestError: It confirms, but its page did not preview this request.
        """
        subject = form.get("previewed", "").partition(" ")[0]
        if subject and subject != self.subject:
            raise OtherSubjectError(FIELDS_CHANGED)
        if "preview" in form:
            return False
        if not self.was_previewed_in(form):
            raise InvalidRequestError(FIELDS_CHANGED)
        return True


def digest(shown: object) -> str:
    """Return a short text by which a form can say what it showed."""
    return sha256(repr(shown).encode(errors="surrogatepass")).hexdigest()
