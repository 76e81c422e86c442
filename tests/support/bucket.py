"""An S3 bucket on loopback (moto)."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from eagle_node.common.values import Digest
from eagle_node.download.blob_store import object_name
from tests.support import http
from tests.support.images import Image

BUCKET = "images"
KEYS = {"AWS_ACCESS_KEY_ID": "eagle", "AWS_SECRET_ACCESS_KEY": "secret"}
"""The environment of its clients."""


@asynccontextmanager
async def s3_server() -> AsyncIterator[str]:
    """The URL of a server that has the empty `BUCKET`."""
    from moto.server import ThreadedMotoServer  # takes a second

    logging.getLogger("werkzeug").setLevel(logging.ERROR)  # it logs every request
    moto = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    moto.start()
    try:
        url = f"http://127.0.0.1:{moto.get_host_and_port()[1]}"
        for method, path in (("POST", "moto-api/reset"), ("PUT", BUCKET)):
            assert (await http.request(method, f"{url}/{path}")).status == 200
        yield url
    finally:
        moto.stop()


async def has_layers(url: str, image: Image) -> bool:
    """Whether the bucket of the server at ``url`` has all layers of ``image``."""
    listed = (await http.get(f"{url}/{BUCKET}?list-type=2")).text
    return all(object_name(Digest(layer.digest)) in listed for layer in image.layers)
