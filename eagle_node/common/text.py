"""Formats sizes, masks secrets and removes control characters.

``50M`` and ``50MiB`` count by 1024, ``50MB`` by 1000.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from fractions import Fraction
from urllib.parse import parse_qsl, quote

MASK = "***"
_MIN_SECRET = 8
"""Shorter secrets are not registered: they would mask ordinary words."""
_SECRET_PREFIXES = ("x-amz-", "x-goog-", "x-oss-", "x-ms-")
_SECRET_NAMES = frozenset(
    {
        *("signature", "sig", "sign", "hmac", "policy", "expires", "key-pair-id"),
        *("token", "access_token", "refresh_token", "id_token", "auth", "authorization", "jwt"),
        *("private_token", "apikey", "api_key", "api-key", "password", "passwd", "pwd", "secret"),
        *("awsaccesskeyid", "googleaccessid", "ossaccesskeyid", "security-token"),
        *("client_secret", "identitytoken", "registrytoken", "credential", "credentials"),
        *("secret_access_key", "aws_secret_access_key", "session_token", "aws_session_token"),
        *("sas_key", "sas_token", "account_key"),
        *("sslpassword", "oauth_client_secret", "scram_client_key", "scram_server_key"),
        *("sv", "se", "sp", "sr", "st", "spr", "skoid", "sktid", "skt", "ske", "sks", "skv"),
    }
)
"""Names of query parameters that hold secrets, or change with them: of the signed URLs of S3,
CloudFront, GCS, Azure and OSS, of libpq and obstore, and of common tokens."""
_END = r"""\s'"<>"""
"""What ends a URL in a sentence."""
_MODEL = r"(?<=\bhf://)(?!hf_)"
"""``hf://gpt2@main`` has a model and its revision. A hub's tokens begin with ``hf_``."""
_USER_INFO = re.compile(
    rf"((?::|%3a)(?://|%2f%2f))(?!{_MODEL})[^\s\"<>/?#]{{0,1000}}(?:@|%40)", re.IGNORECASE
)
"""``//user:password@``, also percent-encoded as part of another URL. It may have apostrophes."""
_PASSWORD = re.compile(
    rf"((?:://|(?<![^{_END}=,(])(?!(?:[\da-f]*:){{2}}[\da-f:.]*/\d{{1,3}}@))"
    rf"[^{_END}/?#:=]{{0,250}}:)(?!//)[^{_END}]{{1,1000}}@(?!sha\d+(?![\w.-]))",
    re.IGNORECASE,
)
"""``user:password@`` without a scheme, or with a ``/``, ``?`` or ``#`` in the password, which no
URL may have and people write. ``host:80/path@part`` looks the same, so what is before the colon
stays. The user may be an e-mail address. IPv6 addresses with an interface
(``2001:db8::7/64@eth0``) and image digests are none."""
_SECRET_NAME = "|".join(
    [*sorted(_SECRET_NAMES), *(rf"{each}[\w.-]{{0,40}}" for each in _SECRET_PREFIXES)]
)
_PARAMETER = re.compile(
    rf"((?:[?&;]|%3f|%26)(?:{_SECRET_NAME})(?:(=)|%3d))"
    rf"(?(2)[^{_END}&]++|(?:[^{_END}&%]|%(?!26))++)",
    re.IGNORECASE,
)
"""A secret parameter, up to the next ``&``. In a percent-encoded URL, that is a ``%26``."""
_AUTHORIZATION = re.compile(
    r"\b(basic|bearer)(\s{1,9})(?!auth|credential|token|realm|challenge)[\w+/=.~-]{6,}+",
    re.IGNORECASE,
)
_JOIN_TOKEN = re.compile(r"\b(eagle1-)[\w-]{64,}+")
"""No host name is as long (RFC 1035 section 2.3.4)."""
_known: dict[str, None] = {}


def is_secret_parameter(name: str) -> bool:
    """Whether the query parameter ``name`` of a URL holds a secret, or changes with one."""
    lowered = name.lower()
    return lowered in _SECRET_NAMES or lowered.startswith(_SECRET_PREFIXES)


def is_signed(url: str) -> bool:
    """Whether the query of a URL or path contains a signature or token."""
    query = parse_qsl(url.partition("?")[2], keep_blank_values=True)
    return any(is_secret_parameter(name) for name, _ in query)


def signature_expiry(url: str) -> float:
    """The Unix time at which a signed URL says that it expires; infinite if it says nothing.

    CloudFront and older signatures have that time in ``Expires``, and Azure has it in ``se``.
    Version 4 of S3, GCS and OSS has a date and a lifetime.
    """
    query = {name.lower(): value for name, value in parse_qsl(url.partition("?")[2])}
    with suppress(ValueError, KeyError, OverflowError):
        for prefix in _SECRET_PREFIXES:
            if lifetime_s := query.get(f"{prefix}expires"):
                return _unix_time(query[f"{prefix}date"]) + int(lifetime_s)
        return _unix_time(query["se"]) if "se" in query else float(int(query["expires"]))
    return math.inf


def _unix_time(text: str) -> float:
    """Of a time in ISO 8601, by default in UTC. Raises `ValueError`."""
    moment = datetime.fromisoformat(text)
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()


def register_secret(value: str) -> None:
    """Make `without_secrets` mask ``value`` from now on."""
    if len(value) >= _MIN_SECRET:
        _known[value] = None


def without_secrets(text: str) -> str:
    """``text`` with the passwords, tokens and signatures masked that it may hold.

    Linear, and quick for texts without any: every log line goes through it.
    """
    if "=" in text or "%3" in text:
        text = _PARAMETER.sub(rf"\1{MASK}", text)
    if "@" in text or "%40" in text:
        text = _USER_INFO.sub(rf"\1{MASK}@", _PASSWORD.sub(rf"\1{MASK}@", text))
    if "asic" in text or "earer" in text or "BASIC" in text or "BEARER" in text:
        text = _AUTHORIZATION.sub(rf"\1\2{MASK}", text)
    if "eagle1-" in text:
        text = _JOIN_TOKEN.sub(rf"\1{MASK}", text)
    for secret in _known:
        text = text.replace(secret, MASK)
    return text


def value_without_secrets(value: str) -> str:
    """As `without_secrets`, for an option's value. Quotes and blanks do not end a URL there."""
    encoded = re.sub(f"[{_END}]", lambda found: quote(found.group()), value)
    masked = without_secrets(encoded)
    return without_secrets(value) if masked == encoded else masked


def printable(text: str) -> str:
    """``text`` on one line, with unprintable characters replaced.

    These are the control characters, marks that reverse the direction of writing, and line and
    paragraph separators.
    """
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else " " if c.isspace() else "\ufffd" for c in text)


def printable_lines(text: str) -> str:
    """As `printable`, but newlines stay: for texts that may have several lines."""
    return text if text.isprintable() else "\n".join(map(printable, text.split("\n")))


def escaped(text: str) -> str:
    """Like `printable`, but with backslash escapes."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


_UNITS = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4}
_SIZE = re.compile(
    r"\s*([0-9]{1,30}(?:\.[0-9]{1,30})?)\s*(?:([kmgt])(i?b)?|b)?(?:/s)?\s*\Z", re.IGNORECASE
)
_MAX_SIZE_LENGTH = 32
"""Characters. `_SIZE` takes quadratic time on blanks."""


def parse_size(text: str) -> int:
    """Parse bytes or bytes/s; `ValueError` lists the accepted forms."""
    match = _SIZE.match(text) if len(text) <= _MAX_SIZE_LENGTH else None
    if match is None:
        raise ValueError(f"{text[:80]!r} is not a size; write it like 500000, 50M, 50MB or 50MiB")
    number, unit, suffix = (group or "" for group in match.groups())
    base = 1000 if suffix.lower() == "b" else 1024
    return int(Fraction(number) * base ** _UNITS[unit.lower()])


_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400}
_NUMBER = r"[0-9]{1,15}(?:\.[0-9]{1,9})?"
_DURATION_PART = re.compile(rf"({_NUMBER})(ms|s|m|h|d)")


def parse_duration(text: str) -> float:
    """Parse seconds, or numbers with units like ``1h30m``; `ValueError` lists the forms."""
    if re.fullmatch(_NUMBER, text):
        return float(text)
    parts = _DURATION_PART.findall(text[:80])
    if not parts or "".join(number + unit for number, unit in parts) != text:
        raise ValueError(f"{text[:80]!r} is not a duration; write it like 30s, 5m, 1h30m or 7d")
    return sum(float(number) * _SECONDS[unit] for number, unit in parts)


def format_size(count: float) -> str:
    """A rounded size in binary units: ``1.5 GiB``."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(count) < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} TiB"


def format_names(names: Sequence[str], limit: int = 3) -> str:
    """The first few, and the number of the rest: ``a, b, c and 1,200 more``."""
    listed = ", ".join(names[:limit])
    rest = len(names) - limit
    return f"{listed} and {rest:,} more" if rest > 0 else listed


def format_exact_size(count: int) -> str:
    """``count`` bytes as options take them, exactly: ``50MB``, ``20GiB``, ``1234567``."""
    for unit, power in zip("TGMK", (4, 3, 2, 1), strict=True):
        for suffix, base in (("iB", 1024), ("B", 1000)):
            if count and count % base**power == 0:
                letter = unit.lower() if base == 1000 and power == 1 else unit
                return f"{count // base**power}{letter}{suffix}"
    return str(count)
