"""podman's partial pulls: of a zstd:chunked layer it asks only for the files that it lacks."""

from __future__ import annotations

import json
from pathlib import Path

from tests.support.clients.registries_conf import write_policy, write_registries_conf
from tests.support.clients.route import OFFLINE, Route, short_directory
from tests.support.images import files_image
from tests.support.node import eagle_node
from tests.support.origin import NAME
from tests.support.process import run
from tests.support.registry import docker_registry

STORAGE = """\
[storage]
driver = "overlay"
graphroot = "{root}"
runroot = "{run}"
[storage.options]
pull_options = {{enable_partial_images = "true"}}
"""


async def test_podman_gets_the_files_of_a_layer_by_ranges(tmp_path: Path) -> None:
    """One part for each range, though files touch: else podman pulls the whole layer once more."""
    image = files_image(tmp_path / "image", [3 << 20])
    async with docker_registry(tmp_path / "registry") as registry:
        compressed = ("--dest-compress", "--dest-compress-format", "zstd:chunked")
        target = f"docker://{registry.address}/team/app:v1"
        copy = ["skopeo", "--insecure-policy", "copy", "--quiet", "--dest-tls-verify=false"]
        await run([*copy, *compressed, f"oci:{image.layout}:image", target])
        async with eagle_node(tmp_path / "node", *registry.flags) as node:
            with short_directory() as run_root:
                storage = tmp_path / "storage.conf"
                storage.write_text(STORAGE.format(root=tmp_path / "root", run=run_root))
                route = Route(name=NAME, mirror=node.proxy_address)
                env = {
                    "CONTAINERS_STORAGE_CONF": str(storage),
                    "CONTAINERS_REGISTRIES_CONF": str(write_registries_conf(tmp_path, [route])),
                }
                policy = ["--signature-policy", str(write_policy(tmp_path))]
                pulled = await run(
                    ["podman", "--log-level", "debug", "pull", *policy, f"{NAME}/team/app:v1"],
                    env={**OFFLINE, **env},
                )
        assert "Retrieved partial blob" in pulled.stderr
        inspected = await run(["skopeo", "inspect", "--raw", "--tls-verify=false", target])
        manifest = json.loads(inspected.stdout)
        sizes = {each["digest"]: each["size"] for each in (manifest["config"], *manifest["layers"])}
        sent = await registry.blob_bytes()
        assert sent.keys() == sizes.keys()
        # A range that is asked for before the rest is on its way is sent with it once more.
        assert all(sent[digest] <= 2 * size for digest, size in sizes.items())
