"""Parses the URLs of the built-in stores. It touches no store, and needs no driver."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from eagle_node.common.errors import UsageError
from eagle_node.config.values import did_you_mean

BUCKET_SCHEMES = ("s3", "gs", "az")
_OPTIONS = {"endpoint", "allow_http", "skip_signature"}
_S3_OPTIONS = _OPTIONS | {"region", "virtual_hosted_style_request"}
_SWITCHES = {"allow_http", "skip_signature", "virtual_hosted_style_request"}
_BOOLEANS = {
    **dict.fromkeys(("true", "1", "on", "yes", "y"), True),
    **dict.fromkeys(("false", "0", "off", "no", "n"), False),
}
"""The spellings that obstore 0.12 accepts, in any case."""


def parse_directory(url: str) -> Path:
    """The directory of ``file:///DIRECTORY``. Raises `UsageError` for an invalid URL."""
    parts = _split(url)
    directory = Path(unquote(parts.path))
    if parts.netloc not in ("", "localhost") or parts.query or not directory.name:
        raise UsageError(f"--blob-store {url!r} names no directory; write file:///var/lib/blobs")
    return directory


def parse_bucket_options(url: str) -> dict[str, Any]:
    """The options in the query, by obstore's names. Switches are `bool`, the others `str`.

    Raises `UsageError` for an invalid URL.
    """
    parts = _split(url)
    if "@" in parts.netloc:
        raise UsageError(
            f"--blob-store {parts.scheme}://…@…: credentials come from the environment, not the URL"
        )
    if ":" in parts.netloc:  # a port, or a password with a slash
        raise UsageError(
            f"--blob-store {parts.scheme}://…:…: a bucket's name has no colon; name a server as "
            "?endpoint=URL, and give credentials in the environment"
        )
    if not parts.netloc:
        raise UsageError(f"--blob-store names no bucket; write {parts.scheme}://BUCKET/PREFIX")
    if parts.scheme == "az" and not parts.path.removeprefix("/"):
        raise UsageError("--blob-store names no container; write az://ACCOUNT/CONTAINER")
    options: dict[str, Any] = dict(parse_qsl(parts.query, keep_blank_values=True))
    known = _S3_OPTIONS if parts.scheme == "s3" else _OPTIONS
    if unknown := options.keys() - known:
        name = next(iter(unknown))
        hint = did_you_mean(name, known) or f"; known: {', '.join(sorted(known))}"
        raise UsageError(f"--blob-store {parts.scheme}://…: unknown option {name!r}{hint}")
    for name in sorted(options.keys() & _SWITCHES):
        options[name] = _parse_switch(name, options[name])
    endpoint = options.get("endpoint", "https://default")
    if not re.match("https?://[^/]", endpoint):
        raise UsageError(f"--blob-store …: endpoint {endpoint!r} is not an http:// or https:// URL")
    if endpoint.startswith("http://") and not options.get("allow_http"):
        raise UsageError(
            f"--blob-store …: endpoint {endpoint!r} is not encrypted; add allow_http=true"
        )
    return options


def _parse_switch(name: str, text: str) -> bool:
    if text.lower() not in _BOOLEANS:
        raise UsageError(f"--blob-store …: {name} is {text!r}; write true or false")
    return _BOOLEANS[text.lower()]


def _split(url: str) -> SplitResult:
    """The error does not repeat the URL, which may hold a password."""
    try:
        return urlsplit(url)
    except ValueError:
        raise UsageError(
            "--blob-store is not a URL; write file:///var/lib/blobs or s3://BUCKET/PREFIX"
        ) from None
