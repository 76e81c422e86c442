"""Transport errors and TLS contexts."""

from __future__ import annotations

import ssl
from typing import Any

import aiohttp
import pytest
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from eagle_node.common.errors import Unavailable
from eagle_node.registry.endpoints import RegistryEndpoint
from eagle_node.registry.transport import tls_context, translated

ASKED = aiohttp.RequestInfo(
    url=URL("http://registry.example/v2/"), method="HEAD", headers=CIMultiDictProxy(CIMultiDict())
)


def test_a_response_that_is_not_http_gives_a_one_line_error() -> None:
    """aiohttp quotes megabytes of it, which must not reach logs and responses."""
    quoted = "Bad status line:\n\n  b'" + "\\x00" * 10**6 + "'\n    ^"
    error = aiohttp.ClientResponseError(ASKED, (), status=400, message=quoted)
    with pytest.raises(Unavailable) as caught, translated("registry r.example", 15.0):
        raise error
    assert str(caught.value) == "registry r.example: its response is not HTTP: Bad status line"


@pytest.mark.parametrize("own", [True, False])
async def test_python_is_not_stricter_than_container_runtimes(
    own: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Python 3.13 makes contexts strict by default. This test does so on any version."""
    make = ssl.create_default_context

    def strict(*arguments: Any, **options: Any) -> ssl.SSLContext:
        context = make(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict)
    endpoint = RegistryEndpoint(name="r.test", base=URL("https://r.test"))
    context = tls_context(endpoint, own=own)
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT
    assert context.verify_mode is ssl.CERT_REQUIRED
    assert context.check_hostname
