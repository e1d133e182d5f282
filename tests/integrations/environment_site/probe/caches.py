import threading
from uuid import uuid4

from django.core.cache.backends.dummy import DummyCache


class Counted(DummyCache):
    """Like Django's Redis and Memcached backends, it keeps its connection on the instance."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.name = uuid4().hex

    def get(self, key, default=None, version=None):
        return [self.name, threading.get_ident()]
