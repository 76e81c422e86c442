"""Where podman, skopeo, buildah and CRI-O find an image's signatures, once it has a mirror.

They look up ``registries.d`` by the name of the image at the mirror, and do not fall back to the
registry for lack of a signature (containers-registries.d(5), containers-policy.json(5)). So:

- Sigstore's attachments are in the registry. Their setting is repeated for the node's names.
- The path of a signature in a lookaside store has the image's name, which differs at the node. Such
  a registry gets no mirror.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import suppress

from eagle_node.runtimes import toml_blocks
from eagle_node.runtimes.system_files import Change, HostFiles, MirrorError, Runtime
from eagle_node.runtimes.toml_blocks import Document, quoted, table

OURS = "/etc/containers/registries.d/eagle-node.yaml"
_FILES = ("/etc/containers/registries.d/*.yaml", "/usr/share/containers/registries.d/*.yaml")
_POLICIES = ("/etc/containers/policy.json", "/usr/share/containers/policy.json")
_ATTACHMENTS = "use-sigstore-attachments"
_LOOKASIDE = ("lookaside", "sigstore")
"""The key, and its former name."""
_STOCK_STORE = "file:///var/lib/containers/sigstore"
"""Distributions name it as the default, whether or not it is used."""


class Signatures:
    """A system's settings for signatures. Raises `MirrorError` if a file cannot be read."""

    def __init__(self, files: HostFiles) -> None:
        self._files = files
        self._scopes: dict[str, Document] = {}
        """The settings of ``registries.d``, by the names of the images that they are for."""
        self._has_default_store = False
        for path in files.glob(*_FILES):
            document = _parse(toml_blocks.original(files, path), path)
            stores = map(table(document, "default-docker").get, _LOOKASIDE)
            self._has_default_store |= any(each and each != _STOCK_STORE for each in stores)
            scopes = table(document, "docker")
            for scope in scopes:
                self._scopes.setdefault(str(scope), table(scopes, scope))
        self._policy: Document = {}
        for path in files.glob(*_POLICIES)[:1]:
            with suppress(
                MirrorError, ValueError, TypeError, RecursionError
            ):  # no client pulls then
                self._policy = dict(json.loads(files.read(path) or b""))

    def why_no_mirror(self, name: str, locations: Sequence[str]) -> str:
        """Why images of ``name``, which are at ``locations``, would lose signatures; else empty."""
        stored = [x for x, settings in self._scopes.items() if any(map(settings.get, _LOOKASIDE))]
        scopes = [x for x in stored if any(_overlaps(x, each) for each in locations)]
        scopes += self._signed_by_gpg(name)
        if self._has_default_store:
            scopes.append("all registries (default-docker)")
        if not scopes:
            return ""
        return f"the signatures of {scopes[0]} are in a lookaside store, which no mirror can use"

    def change(self, at_node: Sequence[tuple[str, str]], runtime: Runtime) -> Change:
        """The change of `OURS`. ``at_node`` has each location of images, with the node's name.

        Several registries may have the same mirror, so a location may have several names.
        """
        settings: dict[str, bool] = {}
        for scope in sorted(self._scopes, key=_precedence):
            if not isinstance(is_on := self._scopes[scope].get(_ATTACHMENTS), bool):
                continue
            for location, name in at_node:
                if _contains(location, scope):
                    settings[name + scope.removeprefix(location)] = is_on
                elif _contains(scope, location):
                    settings[name] = is_on
        lines = [
            f"  {quoted(name)}: {{{_ATTACHMENTS}: {quoted(is_on)}}}"
            for name, is_on in sorted(settings.items())
            if name not in self._scopes and name.isprintable()  # no client takes a scope twice
        ]
        after = toml_blocks.original(self._files, OURS)
        if lines and "docker" in _parse(after, OURS):
            raise MirrorError(
                f"{OURS} has settings that were written by hand; give it another name"
            )
        if lines:
            after = toml_blocks.appended(after, ["docker:", *lines])
        return toml_blocks.change(self._files, OURS, runtime, after)

    def _signed_by_gpg(self, name: str) -> list[str]:
        """The scopes for which the policy needs such a signature of images of ``name``."""
        rules = {"": self._policy.get("default"), **table(self._policy, "transports", "docker")}
        around = max((each for each in rules if not each or _contains(each, name)), key=_precedence)
        scopes = [around, *(each for each in rules if _contains(name, each))]
        return [each or name for each in scopes if _needs_gpg(rules[each])]


def _needs_gpg(requirements: object) -> bool:
    listed = requirements if isinstance(requirements, list) else []
    return any(isinstance(each, dict) and each.get("type") == "signedBy" for each in listed)


def _contains(scope: str, name: str) -> bool:
    """Whether ``scope`` is for ``name``: it is that, a namespace of it, or ``*.`` and a domain."""
    if scope.startswith("*."):
        return re.split("[:/]", name)[0].endswith(scope[1:])
    separators = "/:@" if "/" in scope else "/"  # a tag or a digest may follow a repository
    return name == scope or any(name.startswith(scope + each) for each in separators)


def _precedence(scope: str) -> tuple[bool, int]:
    """Of the scopes that contain a name, the greatest counts. The empty one is the default."""
    return bool(scope) and not scope.startswith("*."), len(scope)


def _overlaps(one: str, other: str) -> bool:
    return _contains(one, other) or _contains(other, one)


def _parse(content: bytes | None, path: str) -> Document:
    import yaml

    try:
        # Go's parser takes tabs before a comment, and ignores further documents.
        document = next(yaml.safe_load_all((content or b"").expandtabs()), None)
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        reason = " ".join(str(error).split())
        raise MirrorError(f"{path} is not YAML ({reason}); fix it first") from error
    return document if isinstance(document, dict) else {}
