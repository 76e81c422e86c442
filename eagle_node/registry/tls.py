"""The TLS contexts for registries. Verification is never off, and changed files need no restart."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

from eagle_node.common.dial import client_tls_context, load_client_certificate
from eagle_node.common.errors import Overloaded, Unavailable
from eagle_node.common.files import file_versions
from eagle_node.common.threads import FileAccess
from eagle_node.config.values import RegistryConfig

_Files = tuple[Path | None, ...]


def tls_context(registry: RegistryConfig, *, own: bool) -> ssl.SSLContext:
    """The TLS context for a request of ``registry``. Raises `OSError` for bad files.

    The registry's ``own`` host is verified with ``ca_file`` and gets the client certificate. A
    redirect target gets no client certificate, and the system's CAs are trusted too, because
    registries with private CAs redirect to public storage.
    """
    context = client_tls_context(registry.ca_file if own else None)
    if own and registry.client_cert_file is not None:
        load_client_certificate(context, registry.client_cert_file, registry.client_key_file)
    if not own and registry.ca_file is not None:
        context.load_verify_locations(cafile=registry.ca_file)
    return context


class TlsContexts:
    """Caches each `tls_context`. Registries with the same files share one."""

    def __init__(self) -> None:
        self._cached: dict[_Files, _CachedContext] = {}

    async def get(self, registry: RegistryConfig, *, own: bool) -> ssl.SSLContext:
        """The context with the files as they are now, or as they were before a hang.

        Raises `Unavailable` if they cannot be used.
        """
        client_files = (registry.client_cert_file, registry.client_key_file) if own else ()
        files = (registry.ca_file, *client_files)
        if files not in self._cached:
            self._cached[files] = _CachedContext(files)
        try:
            return await self._cached[files].get(registry, own=own)
        except OSError as error:
            names = ", ".join(str(file) for file in files if file is not None) or "the system's CAs"
            why = error.strerror or error
            raise Unavailable(
                f"cannot use the TLS files of registry {registry.name} ({names}): {why}"
            ) from error


class _CachedContext:
    """A context until one of ``files`` changes, or the system's CAs do."""

    def __init__(self, files: _Files) -> None:
        system = ssl.get_default_verify_paths()
        self._system_cas = [Path(each) for each in (system.cafile, system.capath) if each]
        self._files = files
        self._read_versions = FileAccess(lambda: file_versions(*files))
        self._versions: object = None
        self._context: ssl.SSLContext | None = None

    async def get(self, registry: RegistryConfig, *, own: bool) -> ssl.SSLContext:
        try:
            # Most registries have no files, so their requests need no thread.
            own_versions = await self._read_versions.run() if any(self._files) else None
        except (TimeoutError, Overloaded):
            if self._context is None:
                raise
            return self._context
        versions = (own_versions, file_versions(*self._system_cas))
        if self._context is None or versions != self._versions:
            self._context = await asyncio.to_thread(tls_context, registry, own=own)
            self._versions = versions
        return self._context
