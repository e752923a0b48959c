"""Submits a console's form as a browser does, with every field that its page has."""

from html.parser import HTMLParser
from urllib.parse import urlencode

from tests.helpers.console import Browser, Response, text_of


class Page:
    """A response, after any redirect."""

    def __init__(self, browser: Browser, response: Response) -> None:
        self.was_redirected = response.status == 303
        if self.was_redirected:
            self.address = response.headers["location"]
            response = browser.get(self.address)
        assert response.status < 500, response.text
        self._browser = browser
        self.status, self.html, self.text = response.status, response.text, text_of(response.text)

    def form(self, having: str = "reason") -> "Form":
        """Return the first form that has a field or a button with this name."""
        parser = _Forms()
        parser.feed(self.html)
        forms = [form for form in parser.forms if having in form.names]
        assert forms, self.text
        return forms[0]

    def submit(self, *, pick: str = "", tick: str = "", having: str = "reason", **typed) -> "Page":
        """Submit a form, with its required boxes ticked.

        Args:
            pick: The first word of the value of the radio buttons to click.
            tick: The name of a further box to tick.
            having: The name of a field or a button that identifies the form.
            **typed: What to enter, or the button to press.
        """
        form = self.form(having)
        fields = form.fields | {"reason": "ticket 4711"}
        fields |= {name: value for name, value in form.radios if value.split()[0] == pick}
        if tick:
            fields[tick] = form.boxes[tick]
        body = urlencode(fields | typed).encode()
        response = self._browser.get(form.action, body, origin=self._browser.base)
        if response.status == 307:
            location = response.headers["location"]
            response = self._browser.get(location, body, origin=self._browser.base)
        return Page(self._browser, response)


class Form:
    def __init__(self, action: str) -> None:
        self.action = action
        self.names: set[str] = set()
        self.fields: dict[str, str] = {}
        """What an untouched form sends."""
        self.radios: list[tuple[str, str]] = []
        self.boxes: dict[str, str] = {}


class _Forms(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.forms: list[Form] = []
        self._textarea = ""

    def handle_starttag(self, tag, attrs):
        has = dict(attrs)
        if tag == "form":
            self.forms.append(Form(has.get("action", "")))
        if tag not in ("input", "textarea", "button") or "name" not in has:
            return
        form, name, kind = self.forms[-1], has["name"], has.get("type")
        form.names.add(name)
        value = has.get("value", "on" if kind == "checkbox" else "")
        if kind == "radio":
            form.radios.append((name, value))
        elif kind == "checkbox":
            form.boxes[name] = value
        is_on = "checked" in has or (kind == "checkbox" and "required" in has)
        if tag != "button" and (is_on or kind not in ("radio", "checkbox")):
            form.fields[name] = value
        self._textarea = name if tag == "textarea" else ""

    def handle_data(self, data):
        if self._textarea:
            self.forms[-1].fields[self._textarea] += data

    def handle_endtag(self, tag):
        self._textarea = ""
