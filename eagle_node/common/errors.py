"""Errors that several packages handle, and the results of checks."""

from __future__ import annotations

import enum

from msgspec import Struct
from msgspec.structs import force_setattr

from eagle_node.common.text import printable_lines, without_secrets


class EagleError(Exception):
    """Base class of expected errors. The message is shown to users, with secrets masked.

    ``remedy`` says what to do, where the class does not tell that. Other nodes do not get it.
    """

    def __init__(self, message: str = "", *, remedy: str = "") -> None:
        super().__init__(without_secrets(message))
        self.remedy = remedy


class UsageError(EagleError):
    """Flags, environment or configuration are wrong; the program exits with status 2."""


class StartError(EagleError):
    """The node cannot start (port in use, data directory locked or newer); exit status 1."""


class BadDigest(EagleError):
    """A string is not a valid digest."""


class Denied(EagleError):
    """The registry or its token service answers with an error.

    ``status`` is the HTTP status to give to the client (401, 403, 404, 416, 429 ...), ``code`` the
    OCI error code, ``challenge`` the ``WWW-Authenticate`` value of a 401, ``retry_after_s`` the
    wait that a 429 asks for.
    """

    def __init__(
        self,
        message: str,
        *,
        status: int,
        code: str,
        challenge: str | None = None,
        retry_after_s: int | None = None,
        remedy: str = "",
    ) -> None:
        super().__init__(message, remedy=remedy)
        self.status = status
        self.code = code
        self.challenge = challenge
        self.retry_after_s = retry_after_s

    @property
    def may_concern_sender(self) -> bool:
        """Whether another host may be served: the cause may be an address, a quota or a firewall.

        Servers answer 400 to plain HTTP at a TLS port, and without a client certificate.
        A 401 with the code ``DENIED`` stands for the 403 of a token service.
        """
        if self.status == 401:
            return self.code == "DENIED"
        return self.status not in (404, 405, 406, 410, 416)

    def copy(self) -> Denied:
        """A copy without traceback, to be cached or raised again."""
        kind = NotConfigured if isinstance(self, NotConfigured) else Denied
        return kind(
            str(self),
            status=self.status,
            code=self.code,
            challenge=self.challenge,
            retry_after_s=self.retry_after_s,
            remedy=self.remedy,
        )


class NotConfigured(Denied):
    """This node's own configuration excludes a registry. That of another node may allow it."""


class Unavailable(EagleError):
    """A source cannot deliver now (down, stalled, broken answer); another one may."""


class NoResponse(Unavailable):
    """A source did not respond before the timeout. A retry may take as long."""


class Unreachable(Unavailable):
    """Another node cannot be reached."""


class SizeMismatch(Unavailable):
    """A source has another size of a blob than the bytes so far."""


class NoProgress(Unavailable):
    """A download has passed its deadline without a byte."""


class Overloaded(Unavailable):
    """This node has no memory or no thread for the work now."""


class NoAnswer(Unavailable):
    """A command or the dashboard cannot reach the node."""


class DigestMismatch(EagleError):
    """Bytes that arrived do not have the digest that was asked for; they were discarded."""


class Malformed(EagleError):
    """A message from another node or a client is invalid."""


class Unverifiable(EagleError):
    """A manifest that cannot be verified or kept here; its registry's own answer is passed on."""


class DiskFailure(EagleError):
    """The cache's disk is full, refuses writes, or does not answer. No other source would help."""


class NoSpace(DiskFailure):
    """The cache limit or the disk reserve leaves no room for a blob."""


class DatabaseFull(Unavailable):
    """A write to SQLite has failed, because its disk is full."""


def is_outage(error: BaseException | None) -> bool:
    """Whether an origin has failed or limits requests, so that a stale answer may be used."""
    return isinstance(error, Unavailable) or (isinstance(error, Denied) and error.status == 429)


class Level(enum.StrEnum):
    """Severity."""

    OK = "ok"
    WARNING = "warning"
    """It works, but needs attention."""
    ERROR = "error"
    """It does not work."""


class Finding(Struct, frozen=True, kw_only=True):
    """The result of one check, with a remedy if it failed."""

    level: Level
    subject: str
    """A runtime, ``node``, ``ports`` …"""
    text: str
    remedy: str = ""

    def __post_init__(self) -> None:
        # The texts quote paths and headers, whose bytes need not be UTF-8, and are sent as JSON.
        for name in ("subject", "text", "remedy"):
            force_setattr(self, name, printable_lines(getattr(self, name)))


def ok(subject: str, text: str) -> Finding:
    """The finding of a check that has passed; it needs no remedy."""
    return Finding(level=Level.OK, subject=subject, text=text)


def warning(subject: str, text: str, remedy: str) -> Finding:
    """The finding that ``subject`` works, but needs attention."""
    return Finding(level=Level.WARNING, subject=subject, text=text, remedy=remedy)


def error(subject: str, text: str, remedy: str) -> Finding:
    """The finding that ``subject`` does not work."""
    return Finding(level=Level.ERROR, subject=subject, text=text, remedy=remedy)
