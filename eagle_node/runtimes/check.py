"""Checks that runtimes pull through the node: in their configuration, and with a real pull.

It also checks that the node reaches the registries, because runtimes fall back silently.

CRI (``runtime.v1``) is called without generated code. ``PullImageRequest`` and
``RemoveImageRequest`` have an ``ImageSpec`` as field 1, whose field 1 is the name, like protobuf's
wrapper types. ``ListImagesResponse`` has each ``Image`` as field 1, with its tags as field 2.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import shutil
import socket
import struct
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from eagle_node.common.check_image import PLACEHOLDER_REGISTRY, REPOSITORY
from eagle_node.common.errors import EagleError, Finding, error, ok, warning
from eagle_node.common.net import error_text
from eagle_node.runtimes import containerd, docker, node_tables, rancher, registries_conf
from eagle_node.runtimes.containerd import CERTS, read_configuration
from eagle_node.runtimes.mirrors import ACTIVATIONS, ALL_OTHERS, RuntimeView, install, show
from eagle_node.runtimes.node_tables import CONFIG, RESTART, quoted, table_of
from eagle_node.runtimes.system_files import (
    HostFiles,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
    RuntimeRegistry,
    read_backup,
)

_PULL = "/runtime.v1.ImageService/PullImage"
_REMOVE = "/runtime.v1.ImageService/RemoveImage"
_LIST = "/runtime.v1.ImageService/ListImages"


async def pull_image(socket: Path, reference: str, *, timeout_s: float) -> None:
    """Pull an image as a kubelet does."""
    await _call(socket, _PULL, _image_request(reference), timeout_s)


async def list_images(socket: Path, *, timeout_s: float) -> list[str]:
    """The names and tags of a CRI runtime's images."""
    response = await _call(socket, _LIST, b"", timeout_s)
    return [
        name.decode() for image in _values(response, field=1) for name in _values(image, field=2)
    ]


async def _call(socket: Path, method: str, request: bytes, timeout_s: float) -> bytes:
    """Call a CRI method. Raises `NotRunning` without CRI, else `PullFailed`."""
    import grpc

    async with grpc.aio.insecure_channel(f"unix://{socket}") as channel:
        try:
            response: bytes = await channel.unary_unary(method)(request, timeout=timeout_s)
            return response
        except grpc.aio.AioRpcError as error:
            if error.code() in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.UNAVAILABLE):
                raise NotRunning(f"{socket}: {error.details()}") from error
            raise PullFailed(error.details() or str(error.code())) from error


def _image_request(reference: str) -> bytes:
    """A ``PullImageRequest`` or ``RemoveImageRequest``."""
    from google.protobuf.wrappers_pb2 import BytesValue, StringValue

    image_spec = StringValue(value=reference).SerializeToString()
    return BytesValue(value=image_spec).SerializeToString()


def _values(message: bytes, *, field: int) -> Iterator[bytes]:
    """The values of a repeated string or message field."""
    from google.protobuf.empty_pb2 import Empty
    from google.protobuf.unknown_fields import UnknownFieldSet

    found = UnknownFieldSet(Empty.FromString(message))
    for each in (found[number] for number in range(len(found))):
        if each.field_number == field:
            yield each.data


_CREDENTIALS = struct.Struct("3i")
"""``struct ucred`` (unix(7)): pid, uid, gid."""


def listener_started(path: Path) -> float | None:
    """The start time (Unix) of the process that listens on a socket; None if unknown."""
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(5.0)
            probe.connect(str(path))
            raw = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        pid = _CREDENTIALS.unpack(raw)[0]
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    # Field 22 is the time since boot in ticks; field 2 may hold blanks and ends with a bracket
    # (proc_pid_stat(5)). /proc/stat's own time of boot is in whole seconds: too coarse.
    ticks = int(text.rpartition(")")[2].split()[19])
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return time.time() - age


_TIMEOUT_S = 60.0
"""For one pull: a runtime that cannot reach the registry gives up after its own time."""


class PullFailed(EagleError):
    """A pull failed; the message is the runtime's."""


class NotRunning(EagleError):
    """The runtime or node does not run, or its program is not installed."""


async def pull(
    runtime: Runtime, reference: str, *, hosts_directory: str, environment: Mapping[str, str]
) -> str:
    """Pull and remove ``reference``. Returns the name of the tool that was used."""
    match runtime:
        case Runtime.CONTAINERD:
            return await _containerd(reference, hosts_directory, environment)
        case Runtime.DOCKER:
            return await _docker(reference, environment)
        case Runtime.CRIO | Runtime.K3S | Runtime.RKE2:
            return await _cri(cri_socket(runtime, environment), reference)
    return await _podman(reference)


async def images(runtime: Runtime, environment: Mapping[str, str]) -> list[str]:
    """The names and tags of a runtime's images. Raises `NotRunning`."""
    match runtime:
        case Runtime.DOCKER:
            found = await docker_get(docker_socket(environment), "/images/json")
            each = found if isinstance(found, list) else []
            return [name for image in each for name in image.get("RepoTags") or ()]
        case Runtime.PODMAN:
            if not shutil.which("podman"):
                return []
            output = await _run(["podman", "images", "--format", "{{.Repository}}:{{.Tag}}"])
            return output.split()

    return await list_images(cri_socket(runtime, environment), timeout_s=_TIMEOUT_S)


def containerd_socket(environment: Mapping[str, str]) -> Path:
    """Where containerd listens (``ctr``'s variable)."""
    return Path(environment.get("CONTAINERD_ADDRESS") or "/run/containerd/containerd.sock")


def docker_socket(environment: Mapping[str, str]) -> Path:
    """Where dockerd listens (docker's variable), when that is a socket of this host."""
    host = environment.get("DOCKER_HOST", "")
    return Path(host.removeprefix("unix://") if host.startswith("unix://") else "/run/docker.sock")


def cri_socket(runtime: Runtime, environment: Mapping[str, str]) -> Path:
    """Where a runtime listens for kubelets (``crictl``'s variable)."""
    if runtime is Runtime.CONTAINERD:
        return containerd_socket(environment)
    endpoint = environment.get("CONTAINER_RUNTIME_ENDPOINT", "")
    usual = "/run/crio/crio.sock" if runtime is Runtime.CRIO else rancher.SOCKET
    return Path(endpoint.removeprefix("unix://") or usual)


async def docker_get(socket: Path, path: str) -> object:
    """A document of dockerd's API; `NotRunning` when there is no dockerd."""
    status, text = await _docker_call(socket, "GET", path)
    if status != 200:
        raise NotRunning(f"{socket}: {text}")
    document: object = json.loads(text)
    return document


async def _containerd(reference: str, hosts: str, environment: Mapping[str, str]) -> str:
    """Through CRI, which reads ``config_path``; where that is switched off, with ``ctr``."""
    socket = containerd_socket(environment)
    if not socket.exists():
        raise NotRunning(f"containerd does not listen at {socket}")
    try:
        return await _cri(socket, reference)
    except NotRunning:
        ctr = ["ctr", "--address", str(socket)]
        await _run([*ctr, "content", "fetch", "--hosts-dir", hosts, reference])
        await _run([*ctr, "images", "rm", reference])
        return f"ctr --hosts-dir {hosts}; CRI is switched off"


async def _cri(socket: Path, reference: str) -> str:

    await pull_image(socket, reference, timeout_s=_TIMEOUT_S)
    await _call(socket, _REMOVE, _image_request(reference), _TIMEOUT_S)
    return "CRI"


async def _docker(reference: str, environment: Mapping[str, str]) -> str:
    name, _, tag = reference.rpartition(":")
    socket = docker_socket(environment)
    status, text = await _docker_call(
        socket, "POST", "/images/create", {"fromImage": name, "tag": tag}
    )
    progress = [json.loads(line) for line in text.splitlines() if line.strip()]
    errors = [each.get("error") or each.get("message") for each in progress]
    reason = next((error for error in errors if error), None)
    if status != 200 or reason:
        raise PullFailed(str(reason or text))
    await _docker_call(socket, "DELETE", f"/images/{reference}")
    return "dockerd"


async def _docker_call(
    socket: Path, method: str, path: str, query: Mapping[str, str] | None = None
) -> tuple[int, str]:
    import aiohttp

    timeout = aiohttp.ClientTimeout(total=_TIMEOUT_S)
    connector = aiohttp.UnixConnector(str(socket))
    try:
        async with (
            aiohttp.ClientSession(connector=connector, timeout=timeout) as session,
            session.request(method, f"http://docker{path}", params=query) as response,
        ):
            return response.status, await response.text()
    except (aiohttp.ClientError, TimeoutError) as error:
        raise NotRunning(f"dockerd does not answer at {socket}: {error_text(error)}") from error


async def _podman(reference: str) -> str:
    if shutil.which("podman"):
        await _run(["podman", "pull", "--quiet", reference])
        await _run(["podman", "rmi", reference])
        return "podman"
    if shutil.which("skopeo"):
        await _run(["skopeo", "inspect", "--config", f"docker://{reference}"])
        return "skopeo"
    raise NotRunning("there is neither podman nor skopeo to pull with")


async def _run(argv: Sequence[str]) -> str:
    """Its standard output; `PullFailed` with the last line of its error when it fails."""
    try:
        child = await asyncio.create_subprocess_exec(
            *argv,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env=dict(os.environ),
        )
    except FileNotFoundError as error:
        raise NotRunning(f"there is no program {argv[0]}") from error
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            output, errors = await child.communicate()
    except TimeoutError:
        raise PullFailed(f"{argv[0]} was not done after {_TIMEOUT_S:.0f} s") from None
    finally:
        if child.returncode is None:
            child.kill()
            await child.wait()
    if child.returncode:
        lines = errors.decode(errors="replace").strip().splitlines()
        raise PullFailed(lines[-1] if lines else f"{argv[0]}: status {child.returncode}")
    return output.decode(errors="replace")


_MANIFESTS = ", ".join(
    f"application/vnd.{kind}+json"
    for kind in (
        *("oci.image.index.v1", "oci.image.manifest.v1"),
        *("docker.distribution.manifest.list.v2", "docker.distribution.manifest.v2"),
    )
)
_NO_IMAGE = "eagle-node/no-such-image:latest"
"""Requested if the host has no image of a registry: a 404 proves that it is reachable."""


def split_image(name: str) -> tuple[str, str]:
    """Registry, and repository with tag, of an image's name (distribution/reference)."""
    registry, slash, rest = name.partition("/")
    if slash and (set(".:") & set(registry) or registry == "localhost"):
        return registry, rest
    return "docker.io", name if slash else f"library/{name}"


def image_per_registry(images: Iterable[str], registries: Iterable[str]) -> Mapping[str, str]:
    """One test image per registry, preferably one that this host has."""
    found = dict.fromkeys(registries, _NO_IMAGE)
    for name in images:
        registry, rest = split_image(name)
        if registry in found and found[registry] is _NO_IMAGE and "<none>" not in rest:
            found[registry] = rest
    return found


async def check_upstream(
    runtime: Runtime, url: str, registry: str, image: str, upstreams: Iterable[RuntimeRegistry]
) -> Finding:
    """Whether the node at ``url`` gets an image's manifest from its registry.

    ``upstreams`` are the runtime's registry settings, for the remedy.
    """
    status, message = await _request_manifest(url, registry, image)
    if status in (0, 403, 429) or status >= 500:
        lines = next((table_of(each) for each in upstreams if each.name == registry), ())
        return error(
            runtime,
            f"the node cannot pull from {registry}, so {runtime} pulls directly: {message}",
            _remedy(registry, status, message, lines),
        )
    if status == 200:
        return ok(runtime, f"the node gets {registry}/{image} from the registry")
    secret = "; the registry requires a login" if status == 401 else ""
    return ok(runtime, f"the node reaches {registry}{secret}")


async def _request_manifest(url: str, registry: str, image: str) -> tuple[int, str]:
    """Status and reason of the node's answer; 0: there is none."""
    import aiohttp

    repository, _, tag = image.rpartition(":")
    path = f"{url}/v2/{repository}/manifests/{tag}"
    timeout = aiohttp.ClientTimeout(total=_TIMEOUT_S)
    try:
        async with aiohttp.ClientSession(timeout=timeout, headers={"Accept": _MANIFESTS}) as node:
            # Registries count a GET as a pull, so send one only to read an error message.
            async with node.head(path, params={"ns": registry}) as response:
                if response.status in (200, 401, 404):
                    return response.status, ""
            async with node.get(path, params={"ns": registry}) as response:
                errors = (await response.json(content_type=None)).get("errors") or [{}]
                return response.status, str(errors[0].get("message") or response.reason)
    except (aiohttp.ClientError, TimeoutError, ValueError, AttributeError) as failure:
        return 0, error_text(failure)


def _remedy(registry: str, status: int, message: str, table: Sequence[str]) -> str:
    """The remedy for a failed request; ``table`` has the runtime's settings, if any."""
    if status == 429:
        return f"wait, or give the node an account at the registry (docker-config in {CONFIG})"
    is_setting = status == 403 or "does not speak TLS" in message or "certificate" in message
    if table or is_setting:
        wanted = ", ".join(table[1:] or _guess(registry, message))
        return f"the node needs a [[registry]] table in {CONFIG} with {wanted}; then: {RESTART}"
    return (
        f"check that this host reaches it (curl -v https://{registry}/v2/); if it needs a proxy: "
        f"https-proxy in {CONFIG}; then: {RESTART}"
    )


def _guess(registry: str, message: str) -> Sequence[str]:
    """Guess the missing settings from the node's error message."""
    scheme = "http" if "does not speak TLS" in message else "https"
    pairs = {"name": registry, "url": f"{scheme}://{registry}"}
    if "certificate" in message:
        pairs["ca-file"] = "/path/to/ca.pem"
    return [f"{key} = {quoted(text)}" for key, text in pairs.items()]


_MAX_REGISTRIES = 8
"""Registries that are tested per runtime."""


async def check(
    files: HostFiles,
    runtimes: Sequence[Runtime],
    mirror: Mirror,
    environment: Mapping[str, str],
) -> list[Finding]:
    """Check the node, then each runtime. An error means that pulls bypass the node."""
    node = await check_node(mirror.url)
    findings = [node]
    for runtime in runtimes:
        findings += await _check_runtime(
            files, runtime, mirror, environment, can_pull=not node.remedy
        )
    return findings


async def check_node(url: str) -> Finding:
    """Whether a node's proxy answers at ``url``."""
    try:
        await _served_tags(url)
    except NotRunning as failure:
        return error(
            "node",
            f"no node answers at {url}: {failure}, so runtimes pull from the registries",
            "start it (eagle-node run, or: systemctl start eagle-node); if it listens elsewhere: "
            "eagle-node mirror install --proxy URL",
        )
    return ok("node", f"a node answers at {url}")


async def _check_runtime(
    files: HostFiles,
    runtime: Runtime,
    mirror: Mirror,
    environment: Mapping[str, str],
    *,
    can_pull: bool,
) -> list[Finding]:
    try:
        view = show(files, runtime, mirror)
        backup, _ = read_backup(files)
        plan = install(files, [runtime], mirror, backup)
        findings = _check_files(files, runtime, mirror, view, plan)
    except MirrorError as failure:
        text, _, remedy = str(failure).partition("; ")
        return [error(runtime, text, remedy or "correct that, and run this again")]
    if not view.registries:
        return findings
    findings += await _check_daemon(files, runtime, mirror, environment)
    if files.root != Path("/"):
        text = "not tested with a pull: the system below --root does not run here"
        return [*findings, warning(runtime, text, "run eagle-node mirror check on that host")]
    if not can_pull:
        return findings
    remedy = ACTIVATIONS.get(runtime, "look for another table of this registry: mirror show")
    if runtime is Runtime.CONTAINERD and runtime in (plan.activations or {}):
        remedy = f"eagle-node mirror install --runtime {runtime}"  # a restart alone does not help
    for registry in _registries_to_test(view, mirror):
        findings.append(await _check_pull(files, runtime, mirror, registry, remedy, environment))
    return findings + await _check_upstreams(files, view, mirror, plan, environment)


async def _check_upstreams(
    files: HostFiles,
    view: RuntimeView,
    mirror: Mirror,
    plan: InstallPlan,
    environment: Mapping[str, str],
) -> list[Finding]:
    """Whether the node reaches the registries of this host's images, and those that were named."""
    runtime = view.runtime
    shared = runtime in (Runtime.PODMAN, Runtime.CRIO)
    locations = registries_conf.locations(files) if shared else {}
    try:
        found = await images(runtime, environment)
    except (NotRunning, PullFailed):
        found = []
    used = [
        registry for registry, _ in map(split_image, found) if _is_mirrored(files, view, registry)
    ]
    public = {PLACEHOLDER_REGISTRY, *registries_conf.WELL_KNOWN}
    named = [name for name in _registries_to_test(view, mirror) if name not in public]
    asked = list(dict.fromkeys([*mirror.registries, *named, *used]))[:_MAX_REGISTRIES]
    checks = []
    for name, image in image_per_registry(found, asked).items():
        registry, _, path = locations.get(name, name).partition("/")
        below = f"{path}/{image}" if path else image
        checks.append(check_upstream(runtime, mirror.url, registry, below, plan.upstreams))
    return await asyncio.gather(*checks)


def _is_mirrored(files: HostFiles, view: RuntimeView, registry: str) -> bool:
    """Whether the configuration mirrors ``registry`` through the node."""
    if registry in view.registries:
        return True
    own = view.runtime is Runtime.CONTAINERD and containerd.has_directory(files, registry)
    return ALL_OTHERS in view.registries and not own


def _check_files(
    files: HostFiles, runtime: Runtime, mirror: Mirror, view: RuntimeView, plan: InstallPlan
) -> list[Finding]:
    """Check the runtime's configuration files."""
    remedy = f"eagle-node mirror install --runtime {runtime}"
    findings = []
    if not view.registries:
        advice = remedy if plan.needed else "follow the warnings below"
        findings.append(error(runtime, _not_set_up(files, runtime, mirror), advice))
    elif ALL_OTHERS not in view.registries:
        findings += [
            error(
                runtime,
                f"images of {name} are not configured to be pulled through the node",
                f"{remedy} --registry {name}",
            )
            for name in mirror.registries
            if name not in view.registries and runtime is not Runtime.DOCKER
        ]
    findings += [
        warning(runtime, *_split_note(note))
        for note in plan.notes
        if ":" in note and node_tables.CONFIG not in note  # the node itself is asked later
    ]
    own = Path.home() / ".config/containers/registries.conf"
    if runtime is Runtime.PODMAN and files.root == Path("/") and own.exists():
        text = f"this user's podman reads {own} instead of /etc/containers"
        findings.append(warning(runtime, text, f"move what you need to /etc, and remove {own}"))
    return findings


def _not_set_up(files: HostFiles, runtime: Runtime, mirror: Mirror) -> str:
    """Why the runtime does not use the node."""
    if runtime is Runtime.CONTAINERD:
        configuration = read_configuration(files, with_ours=True)
        if not configuration.roots and files.glob(f"{CERTS}/*/hosts.toml"):
            return (
                f"it does not pull through the node: {configuration.effective_file.path} has no "
                "config_path, so containerd does not read "
                f"{CERTS}"
            )
    return f"it does not pull through the node: its configuration does not name {mirror.url}"


def _split_note(note: str) -> tuple[str, str]:
    text, _, remedy = note.partition("; ")
    return text, remedy or "nothing, if this is intended"


async def _check_daemon(
    files: HostFiles, runtime: Runtime, mirror: Mirror, environment: Mapping[str, str]
) -> list[Finding]:
    """Whether the running daemon has read its files."""
    if files.root != Path("/"):
        return []
    if runtime is Runtime.DOCKER:
        return await _docker_mirrors(mirror, environment)
    if runtime is not Runtime.CONTAINERD:
        return []
    path = read_configuration(files, with_ours=True).effective_file.path
    started = await asyncio.to_thread(listener_started, containerd_socket(environment))
    changed = files.resolve(path).stat().st_mtime if files.read(path) is not None else 0.0
    if started is not None and started < changed:
        text = f"it was started before {path} was last changed, so it may not have read it"
        return [warning(runtime, text, containerd.RESTART)]
    return []


async def _docker_mirrors(mirror: Mirror, environment: Mapping[str, str]) -> list[Finding]:
    try:
        info = await docker_get(docker_socket(environment), "/info")
    except NotRunning:
        return []
    registry = info.get("RegistryConfig") if isinstance(info, dict) else None
    mirrors = (registry or {}).get("Mirrors") or []
    if docker.names(mirrors, mirror.url):
        return []
    text = f"dockerd has not read {docker.CONFIG} since it was changed"
    return [error(Runtime.DOCKER, text, docker.RELOAD)]


def _registries_to_test(view: RuntimeView, mirror: Mirror) -> list[str]:
    """The registries to test; a placeholder stands for all others."""
    names = [PLACEHOLDER_REGISTRY if name == ALL_OTHERS else name for name in view.registries]
    hosts = [name for name in names if "/" not in name and "*" not in name]
    wanted = [name for name in hosts if not mirror.registries or name in mirror.registries]
    return (wanted or hosts)[:_MAX_REGISTRIES]


async def _check_pull(
    files: HostFiles,
    runtime: Runtime,
    mirror: Mirror,
    registry: str,
    remedy: str,
    environment: Mapping[str, str],
) -> Finding:
    """Have the runtime pull an image that only the node has, and ask the node about it."""
    tag = f"check-{secrets.token_hex(8)}"
    roots = read_configuration(files, with_ours=True).roots
    subject = (
        "images of any registry" if registry == PLACEHOLDER_REGISTRY else f"images of {registry}"
    )
    try:
        how = await pull(
            runtime,
            f"{registry}/{REPOSITORY}:{tag}",
            hosts_directory=roots[0] if roots else CERTS,
            environment=environment,
        )
        if tag in await _served_tags(mirror.url):
            return ok(runtime, f"{subject} are pulled through the node ({how})")
        text, why = "another node", "the image came, but not from this node"
    except NotRunning as failure:
        text = f"not tested with a pull: {failure}"
        return warning(runtime, text, f"start {runtime} and run this again")
    except PullFailed as failure:
        text, why = "the registry itself", str(failure)
    text = f"{subject} are pulled from {text}, not from the node at {mirror.url}: {why}"
    return error(runtime, text, remedy)


async def _served_tags(url: str) -> list[str]:
    """Tags of the check image that the node has served; `NotRunning` when no node answers."""
    import aiohttp

    path = f"{url}/v2/{REPOSITORY}/tags/list"
    timeout = aiohttp.ClientTimeout(total=10)
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout) as session,
            session.get(path, params={"ns": PLACEHOLDER_REGISTRY}) as response,
        ):
            document = await response.json(content_type=None)
    except (aiohttp.ClientError, TimeoutError, ValueError) as failure:
        raise NotRunning(error_text(failure)) from failure
    tags = document.get("tags") if isinstance(document, dict) else None
    if not isinstance(tags, list) or document.get("name") != REPOSITORY:
        raise NotRunning("something else, or an older node, listens there")
    return [str(tag) for tag in tags]
