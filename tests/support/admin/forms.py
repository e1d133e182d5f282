"""Submit a page's form as a browser does, so that a test also depends on its hidden fields and its address."""

from collections import defaultdict
from html.parser import HTMLParser
from urllib.parse import urljoin


class _Forms(HTMLParser):
    """*forms* has the address and the values of each form that a button can post."""

    def __init__(self):
        super().__init__()
        self.forms = []
        self._form, self._values = {}, defaultdict(list)
        self._select = self._textarea = None

    def handle_starttag(self, tag, attrs):
        attributes = dict(attrs)
        name, kind = attributes.get("name"), attributes.get("type")
        if tag == "form":
            self._form, self._values = attributes, defaultdict(list)
        elif kind == "submit":
            if self._form.get("method") == "post" and self._form.get("id") != "logout-form":
                self.forms.append((self._form.get("action", ""), self._values))
        elif kind in ("checkbox", "radio"):
            if "checked" in attributes:
                self._values[name].append(attributes.get("value", "on"))
        elif tag == "input" and name:
            self._values[name].append(attributes.get("value", ""))
        elif tag == "textarea":
            self._textarea = name
        elif tag == "select":
            self._select = name
        elif tag == "option" and self._select and ("selected" in attributes or self._select not in self._values):
            self._values[self._select] = [attributes["value"]]

    def handle_endtag(self, tag):
        if tag in ("select", "textarea"):
            self._select = self._textarea = None

    def handle_data(self, data):
        if self._textarea:
            self._values[self._textarea].append(data.removeprefix("\n"))


def submit_form(page, **typed):
    """Submit the last form of the response *page* with the values *typed*, where ``False`` clears a checkbox."""
    parser, text = _Forms(), page.content.decode()
    parser.feed(text)
    assert parser.forms, "The page has no form that can be submitted."
    assert all(f'name="{name}"' in text for name in typed), "The form lacks a field."
    address, initial = parser.forms[-1]
    values = {name: value for name, value in (initial | typed).items() if value is not False}
    return page.client.post(urljoin(page.wsgi_request.get_full_path(), address), values, follow=True)
