"""Django 6.1's ``{% csp_nonce_attr %}``, for templates that must also load on earlier versions."""

from django import forms, template
from django.template import defaulttags

register = template.Library()


@register.simple_tag(takes_context=True)
def pgqueue_nonce(context: template.Context, media: forms.Media | None = None) -> str:
    """Return the attribute with the request's nonce, or the tags of *media* with that attribute."""
    if render := getattr(defaulttags, "csp_nonce_attr", None):
        return render(context, media)
    return "" if media is None else media.render()
