from django.db import models
from wagtail.fields import RichTextField
from wagtail.models import Page
from wagtail.search import index


class ArticlePage(Page):
    body = RichTextField()
    picture = models.ForeignKey("wagtailimages.Image", models.SET_NULL, null=True, related_name="+")

    search_fields = [*Page.search_fields, index.SearchField("body")]
