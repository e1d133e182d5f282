import pytest
from django.template.base import VariableNode

from tests.support.admin.pages import LIST, OVERVIEW

# The navigation bar, in its order.
MAIN_PAGES = {
    "Overview": OVERVIEW,
    "Jobs": LIST,
    "Dead letters": f"{LIST}dead-letters/",
    "Tasks": f"{LIST}tasks/",
    "Schedules": f"{OVERVIEW}schedule/",
    "Workers": f"{OVERVIEW}worker/",
    "Concurrency groups": f"{LIST}groups/",
    "Paused queues": f"{OVERVIEW}pause/",
    "Effects": f"{OVERVIEW}effect/",
}


@pytest.fixture(autouse=True)
def _refuse_missing_variables(monkeypatch):
    """Django prints nothing for a variable that the view has left out, which few assertions would notice."""
    render = VariableNode.render

    def render_if_defined(node, context):
        expression, template = node.filter_expression, getattr(node, "origin", None)
        lookups = getattr(expression.var, "lookups", None)
        if lookups and "django_pgqueue" in str(template and template.template_name):
            assert lookups[0] in context or "|default" in expression.token, f"{template} lacks {expression}"
        return render(node, context)

    monkeypatch.setattr(VariableNode, "render", render_if_defined)
