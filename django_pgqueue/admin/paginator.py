"""The paginator of all lists."""

from typing import Any

from django.core.paginator import EmptyPage, Paginator


class LastPagePaginator(Paginator):
    """
    Shows the last page in place of a later one, such as a page that an action has just emptied.

    Django would treat that as an invalid URL, and drop the list's filters.
    """

    def validate_number(self, number: Any) -> int:
        try:
            return super().validate_number(number)
        except EmptyPage:
            if int(number) > self.num_pages:
                return self.num_pages
            raise
