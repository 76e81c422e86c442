"""Converts between `EagleError` and a gRPC status with a binary trailer.

Any client understands the status. The trailer (``metainfo.Error``) lets a node raise the seeder's
error with all its fields.
"""

from __future__ import annotations

from msgspec import Struct

from eagle_node.common.errors import (
    BadDigest,
    Denied,
    DigestMismatch,
    EagleError,
    NoResponse,
    NoSpace,
    Unavailable,
    Unverifiable,
)
from eagle_node.rpc.schema import MAX_LENGTH, message, parsed, serialized

TRAILER = "eagle-error-bin"
"""Key of the trailer; gRPC carries keys that end in ``-bin`` as bytes."""

_MAX_MESSAGE_LENGTH = 1000
"""Characters of an error's text that are sent: gRPC bounds it together with the trailer."""
_DENIED_STATUS = {
    401: "UNAUTHENTICATED",
    403: "PERMISSION_DENIED",
    404: "NOT_FOUND",
    416: "OUT_OF_RANGE",
    429: "RESOURCE_EXHAUSTED",
}
_KINDS: dict[str, tuple[type[EagleError], str]] = {
    "bad-digest": (BadDigest, "INVALID_ARGUMENT"),
    "no-space": (NoSpace, "RESOURCE_EXHAUSTED"),
    "silent": (NoResponse, "UNAVAILABLE"),
    "unverifiable": (Unverifiable, "FAILED_PRECONDITION"),
    "wrong-content": (DigestMismatch, "DATA_LOSS"),
    "unavailable": (Unavailable, "UNAVAILABLE"),
    "other": (EagleError, "UNKNOWN"),
}
"""Error classes and their statuses, subclasses first."""
_BARE_DENIED = {
    "UNAUTHENTICATED": (401, "UNAUTHORIZED"),
    "PERMISSION_DENIED": (403, "DENIED"),
    "NOT_FOUND": (404, "BLOB_UNKNOWN"),
    "INVALID_ARGUMENT": (400, "UNSUPPORTED"),
}
"""The meaning of statuses without a trailer, as other implementations send them."""


class RpcStatus(Struct, frozen=True, kw_only=True):
    """How a call failed."""

    status: str
    """Name of a gRPC status code."""
    message: str
    trailer: bytes
    """Value of `TRAILER`; empty: none."""


def encode_error(error: EagleError) -> RpcStatus:
    """Encode ``error``. An error with an HTTP status is decoded as `Denied`."""
    http = getattr(error, "status", None)
    if http is None:
        kind, status = next(
            (kind, status) for kind, (cls, status) in _KINDS.items() if isinstance(error, cls)
        )
        trailer = message("Error", kind=kind)
    else:
        status = "INVALID_ARGUMENT"  # BadName
        if isinstance(error, Denied):
            other = "UNAVAILABLE" if http >= 500 else "FAILED_PRECONDITION"
            status = _DENIED_STATUS.get(http, other)
        trailer = message("Error", kind="denied", status=http)
        for name in ("code", "challenge", "retry_after"):
            text = _unicode(getattr(error, name, None) or "")
            if len(text) <= MAX_LENGTH[name]:  # a truncated challenge would be wrong
                setattr(trailer, name, text)
    return RpcStatus(
        status=status,
        message=_unicode(str(error)[:_MAX_MESSAGE_LENGTH]),
        trailer=serialized(trailer),
    )


def decode_error(failed: RpcStatus) -> EagleError:
    """The error that `encode_error` was given, or what the bare status means.

    Classes outside `common.errors` become `Denied` if they have an HTTP status, and otherwise
    `Unavailable`.
    """
    try:
        detail = parsed("Error", failed.trailer)
    except ValueError:
        detail = message("Error")
    if detail.kind == "denied" and 400 <= detail.status <= 599:
        return Denied(
            failed.message,
            status=detail.status,
            code=detail.code,
            challenge=detail.challenge or None,
            retry_after=detail.retry_after or None,
        )
    if detail.kind in _KINDS and detail.kind != "other":
        return _KINDS[detail.kind][0](failed.message)
    if not detail.kind and failed.status in _BARE_DENIED:
        status, code = _BARE_DENIED[failed.status]
        return Denied(failed.message, status=status, code=code)
    return (DigestMismatch if failed.status == "DATA_LOSS" else Unavailable)(failed.message)


def _unicode(text: str) -> str:
    return text.encode(errors="replace").decode()
