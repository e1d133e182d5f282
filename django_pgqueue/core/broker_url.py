"""Validate the option BROKER_URL without importing kombu. No message quotes the URL, which may contain a password."""

import re
import sys
from importlib.util import find_spec
from urllib.parse import parse_qsl, urlsplit

# The query parameters of an AMQP URL that work with kombu, and a pattern for their values. kombu forwards most values
# as strings, so a timeout would raise TypeError and "ssl=0" would enable TLS.
AMQP_PARAMETERS = {
    "heartbeat": r"\d+(\.\d+)?",
    "login_method": "AMQPLAIN|EXTERNAL|GSSAPI|PLAIN",
    "insist": ".+",
    "ssl": "(?i:1|true|yes|on)",
    "ssl_cert_reqs": "required|optional|none|CERT_REQUIRED|CERT_OPTIONAL|CERT_NONE",
    **dict.fromkeys(["ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_ciphers", "ssl_server_hostname"], ".+"),
    **dict.fromkeys(["ssl_do_handshake_on_connect", "ssl_suppress_ragged_eofs"], ".+"),
}


def validate(value: object) -> None:
    """Raise ``ValueError`` unless *value* is a URL that kombu can use, or several that are separated by semicolons."""
    if not isinstance(value, str) or not all(map(_is_url, value.split(";"))):
        raise ValueError(
            "'BROKER_URL' must be a URL such as 'amqp://user:password@host:5672/vhost'. "
            "Escape special characters in the password with urllib.parse.quote(password, safe='')."
        )
    if "kombu" not in sys.modules and find_spec("kombu") is None:  # find_spec() raises once kombu is imported
        raise ValueError("'BROKER_URL' requires kombu. Install this package with the [messages] extra.")
    for url in value.split(";"):
        _validate_query(url)


def _is_url(text: str) -> bool:
    try:
        parts = urlsplit(text)
        # A slash in the password would move the host, and the rest of the password, into the path.
        return bool(parts.scheme) and "://" in text and parts.port != 0 and text.count("@") == parts.netloc.count("@")
    except ValueError:
        return False


def _validate_query(url: str) -> None:
    parts = urlsplit(url)
    query = dict(parse_qsl(parts.query)) if parts.scheme in ("amqp", "amqps", "pyamqp") else {}
    for name, value in query.items():
        if name not in AMQP_PARAMETERS:
            supported = ", ".join(AMQP_PARAMETERS)
            raise ValueError(f"'BROKER_URL' does not support the parameter {name!r:.80}. Supported: {supported}.")
        if not re.fullmatch(AMQP_PARAMETERS[name], value):
            raise ValueError(f"'BROKER_URL': kombu cannot use {value!r:.80} as the parameter {name!r}.")
        if name.startswith("ssl_") and "ssl" in query:
            raise ValueError(f"'BROKER_URL' cannot have both 'ssl' and {name!r}. Use amqps:// instead of 'ssl'.")
