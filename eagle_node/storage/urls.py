"""Parses the URLs of the built-in stores. It touches no store, and needs no driver."""

from __future__ import annotations

import difflib
import re
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from eagle_node.common.errors import UsageError

BUCKET_SCHEMES = ("s3", "gs", "az")
_OPTIONS = {"endpoint", "allow_http", "skip_signature"}
_S3_OPTIONS = _OPTIONS | {"region", "virtual_hosted_style_request"}


def parse_directory(url: str) -> Path:
    """The directory of ``file:///DIRECTORY``. Raises `UsageError` for an invalid URL."""
    parts = urlsplit(url)
    directory = Path(unquote(parts.path))
    if parts.netloc not in ("", "localhost") or parts.query or not directory.name:
        raise UsageError(f"--blob-store {url!r} names no directory; write file:///var/lib/blobs")
    return directory


def parse_bucket_options(url: str) -> dict[str, Any]:
    """The options in the query, by obstore's names. Raises `UsageError` for an invalid URL."""
    parts = urlsplit(url)
    if "@" in parts.netloc:
        raise UsageError(
            f"--blob-store {parts.scheme}://…@…: credentials come from the environment, not the URL"
        )
    if not parts.netloc:
        raise UsageError(f"--blob-store names no bucket; write {parts.scheme}://BUCKET/PREFIX")
    if parts.scheme == "az" and not parts.path.removeprefix("/"):
        raise UsageError("--blob-store names no container; write az://ACCOUNT/CONTAINER")
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    known = _S3_OPTIONS if parts.scheme == "s3" else _OPTIONS
    if unknown := options.keys() - known:
        name = next(iter(unknown))
        near = difflib.get_close_matches(name, known, n=1)
        hint = f"did you mean {near[0]}?" if near else f"known: {', '.join(sorted(known))}"
        raise UsageError(f"--blob-store {parts.scheme}://…: unknown option {name!r}; {hint}")
    endpoint = options.get("endpoint", "https://default")
    if not re.match("https?://[^/]", endpoint):
        raise UsageError(f"--blob-store …: endpoint {endpoint!r} is not an http:// or https:// URL")
    if endpoint.startswith("http://") and options.get("allow_http", "false") == "false":
        raise UsageError(
            f"--blob-store …: endpoint {endpoint!r} is not encrypted; add allow_http=true"
        )
    return options
