"""The OCI image under container engines: the compose example under dockerd, and podman.

Hosts are network namespaces, which isolate the image's ports and multicast traffic.
"""

from __future__ import annotations

import json
import resource
from pathlib import Path

from tests.artefacts.system import IMAGE_USER, Dist, until_ready
from tests.support import ROOT, write
from tests.support.clients import dockerd
from tests.support.clients.route import short_directory
from tests.support.netns import network
from tests.support.process import run

COMPOSE = ROOT / "examples" / "compose" / "compose.yaml"


async def start(dist: Dist, directory: Path) -> None:
    """Check that the image starts and stops under each engine, with only its volume writable."""
    image = dist.file("eagle-node.oci.tar")
    async with network(["docker", "podman"]) as net:
        await _compose(image, f"eagle-node:{dist.version}", net["docker"].namespace, directory)
        await _podman(image, f"eagle-node:{dist.version}", net["podman"].namespace, directory)


async def _compose(archive: Path, image: str, namespace: str, directory: Path) -> None:
    """``docker load`` and ``docker-compose up``, as the example says."""
    async with dockerd(directory / "docker", namespace=namespace) as engine:
        env = {"DOCKER_HOST": engine.url}
        loaded = await run(["docker", "load", "--input", str(archive)], env=env, timeout=300)
        assert f"Loaded image: {image}" in loaded.stdout, loaded.stdout
        compose = ["docker-compose", "--project-name", "eagle", "--file", str(COMPOSE)]
        compose += ["--file", str(_limits(directory))]
        await run([*compose, "up", "--detach"], env=env, timeout=300)
        (name,) = (await run([*compose, "ps", "--quiet"], env=env)).stdout.split()
        try:
            await until_ready(namespace)
            ask = ["exec", "-T", "eagle-node", "eagle-node", "status", "--json"]
            status = json.loads((await run([*compose, *ask], env=env)).stdout)
            assert len(status["cluster"]["members"]) == 1, status
            (state,) = json.loads((await run(["docker", "inspect", name], env=env)).stdout)
            assert state["Config"]["User"] == f"{IMAGE_USER}:{IMAGE_USER}"
            assert state["HostConfig"]["ReadonlyRootfs"] is True
            assert state["HostConfig"]["CapDrop"] == ["ALL"]
            await run([*compose, "stop"], env=env)
            (state,) = json.loads((await run(["docker", "inspect", name], env=env)).stdout)
            assert state["State"]["ExitCode"] == 0, state["State"]
        except AssertionError as error:
            logs = await run(["docker", "logs", name], env=env)
            raise AssertionError(f"{error}\n{logs.stdout}{logs.stderr}") from error
        finally:
            await run([*compose, "down", "--volumes"], env=env)


async def _podman(archive: Path, image: str, namespace: str, directory: Path) -> None:
    """``podman load`` and ``podman run``, with the example's limits as flags."""
    with short_directory() as run_root:
        place = [*("--root", str(directory / "podman")), *("--runroot", str(run_root))]
        place += ["--tmpdir", str(run_root / "tmp"), "--storage-driver", "vfs"]
        podman = ["podman", *place, "--cgroup-manager", "cgroupfs", "--events-backend", "file"]
        await run([*podman, "load", "--input", str(archive)], timeout=300)
        most = str(_max_open_files())
        flags = ["--network", "host", "--read-only", "--cap-drop", "all", "--tmpfs", "/tmp"]
        flags += ["--security-opt", "no-new-privileges", "--volume", "data:/var/lib/eagle-node"]
        flags += ["--ulimit", f"nofile={most}:{most}", "--ulimit", "nproc=4096:4096"]
        start = ["run", "--detach", "--name", "node", *flags, f"docker.io/library/{image}"]
        await run([*podman, *start, "run", "--role", "auto"], namespace=namespace, timeout=300)
        try:
            await until_ready(namespace)
            await run([*podman, "stop", "--time", "30", "node"], namespace=namespace)
            asked = ["inspect", "--format", "{{.State.ExitCode}}", "node"]
            assert (await run([*podman, *asked])).stdout.strip() == "0"
        finally:
            await run([*podman, "rm", "--force", "--volumes", "node"], namespace=namespace)


def _limits(directory: Path) -> Path:
    """Lower the example's open file limit if this machine cannot grant it."""
    limits = {"services": {"eagle-node": {"ulimits": {"nofile": _max_open_files()}}}}
    return write(directory / "limits.json", json.dumps(limits))


def _max_open_files() -> int:
    """The highest open file limit available without CAP_SYS_RESOURCE."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[1]
