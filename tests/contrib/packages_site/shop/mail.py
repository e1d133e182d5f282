from django.core.mail.backends.base import BaseEmailBackend


class Unavailable(BaseEmailBackend):
    def send_messages(self, messages):
        raise ConnectionError("The mail server is down.")
