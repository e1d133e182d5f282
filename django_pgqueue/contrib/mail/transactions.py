"""
What one SMTP transaction, from MAIL to the confirmation, has settled for its recipients.

Servers limit the recipients of a transaction, and the refusals in a connection. So a message may need several
transactions, and the refusals that came before a hangup must not be asked for again.
"""

import smtplib
from itertools import dropwhile, takewhile

from . import timeouts
from .replies import ACCEPTING, CLOSING, Answer, bare_address

TOO_MANY_RECIPIENTS = (452, 552)  # RFC 5321, 4.5.3.1.10
# After ten refusals, Postfix delays each reply by a second, and after 20 it hangs up. A message resets its count.
MAX_REFUSALS = 9
OK, POSTPONED = (250, b"OK"), (452, b"Left for another transaction")


class Transaction:
    """One try to send to *recipients*. It has been sent to those who are `accepted` unless it has an *error*."""

    def __init__(self, recipients: list[str]) -> None:
        self.recipients = recipients
        self.is_pipelined = False
        self.error: OSError | None = None
        self.may_be_sent = False  # in spite of the error
        self._answers: dict[str, Answer] = {}  # in the order of asking
        self._refusals = 0
        self._listed = set(recipients)  # A wrapper of smtplib may ask for other addresses.
        self._postponed: set[str] = set()

    def postpones(self, recipient: str) -> bool:
        """Leave *recipient* for the next transaction if this one has many refusals, and somebody to send to."""
        if MAX_REFUSALS <= self._refusals < len(self._answers) and recipient in self._listed:
            self._postponed.add(recipient)
        return recipient in self._postponed

    def record(self, recipient: str, answer: Answer) -> None:
        if recipient in self._listed and answer[0] != CLOSING:
            self._answers[recipient] = answer
            self._refusals += answer[0] not in ACCEPTING

    def succeed(self, refused: dict[str, Answer] | None) -> None:
        if refused is None:  # Django ignores the result of sendmail(), so a wrapper may not return it.
            refused = self._answers
        self._answers = {each: refused.get(each, OK) for each in self.recipients if each not in self._postponed}

    def fail(self, error: OSError, *, may_be_sent: bool) -> None:
        self.error, self.may_be_sent = error, may_be_sent
        if timeouts.is_timeout(error):  # The job must end with that error, so that `timeouts` learns of it.
            self._answers.clear()
        elif isinstance(error, smtplib.SMTPRecipientsRefused) and not self._answers:
            for address, answer in error.recipients.items():
                self.record(bare_address(address), answer)

    @property
    def accepted(self) -> list[str]:
        return [each for each, (code, _) in self._answers.items() if code in ACCEPTING]

    @property
    def refused(self) -> dict[str, Answer]:
        """The refusals that another transaction wouldn't change."""
        within_limit = list(self._answers.items())[: self.limit]
        return {each: answer for each, answer in within_limit if answer[0] not in ACCEPTING}

    @property
    def limit(self) -> int | None:
        """
        The number of recipients after which the server took no more, if there is one.

        The same codes stand for a full mailbox. They mean that if a later recipient is accepted, or no earlier one.
        """
        codes = [code for code, _ in self._answers.values()]
        last_refusals = list(takewhile(lambda code: code not in ACCEPTING, reversed(codes)))
        # An unknown address may get its own refusal even beyond the limit.
        excess = list(dropwhile(lambda code: code not in TOO_MANY_RECIPIENTS, reversed(last_refusals)))
        return len(codes) - len(excess) if excess and self.accepted else None

    @property
    def allows_another(self) -> bool:
        """Whether to go on with the other recipients at once. After an error, that needs a shorter list."""
        return self.error is None or (not self.may_be_sent and bool(self.refused or self.limit))
