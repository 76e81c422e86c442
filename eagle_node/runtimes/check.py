"""Checks that runtimes pull through the node: in their configuration, and with a real pull.

It also checks that the node reaches the registries, because runtimes fall back silently, and names
the registries whose pulls bypass the node.
"""

from __future__ import annotations

import asyncio
import json
import re
import secrets
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from eagle_node.common.check_image import CHECK_AGENT, PLACEHOLDER_REGISTRY, REPOSITORY
from eagle_node.common.errors import EagleError, Finding, Level, error, ok, warning
from eagle_node.common.files import exists
from eagle_node.common.net import error_text, is_host_local
from eagle_node.config.load import run_command
from eagle_node.config.values import default_registry_url
from eagle_node.runtimes import (
    buildkit,
    clients,
    containerd,
    docker,
    ports,
    proxy_variables,
    registries_conf,
    unmanaged,
)
from eagle_node.runtimes.clients import NotRunning, PullFailed
from eagle_node.runtimes.containerd import CERTS, ContainerdConfig
from eagle_node.runtimes.mirrors import has_outdated_tables, install, own_logins, show
from eagle_node.runtimes.node_tables import CONFIG, settings_of
from eagle_node.runtimes.system_files import (
    ACTIVATIONS,
    ALL_OTHERS,
    DEFAULT_PROXY,
    RESTARTS,
    UNPRIVILEGED_PROXY,
    HostFiles,
    Mirror,
    MirrorError,
    Runtime,
    RuntimeRegistry,
    read_backup,
)
from eagle_node.runtimes.toml_blocks import table
from eagle_node.runtimes.unmanaged import UnmanagedDaemon
from eagle_node.security.trust_stores import RECORD, TrustStores

_REJECTED = "Source image rejected"
"""How podman and CRI-O begin the error for an image that their signature policy forbids."""
_SET_PROXY = "eagle-node config set https-proxy URL"
_MAX_REGISTRIES = 8
"""Registries that are tested per runtime."""
NO_IMAGE = "eagle-node/no-such-image:latest"
"""Requested if the host has no image of a registry: a 404 proves that it is reachable."""
_BUILDER = re.compile(r"/buildx_buildkit_(.+)[0-9]")
"""The container of a builder has its name, and the number of its node."""


async def check(
    files: HostFiles, runtimes: Sequence[Runtime], mirror: Mirror, environment: Mapping[str, str]
) -> list[Finding]:
    """Check the node, then each runtime. An error means that pulls bypass the node."""
    findings = [node := await check_node(mirror.url)]
    for runtime in runtimes:
        managed = [] if unmanaged.has_only_unmanaged(files, runtime) else [None]
        try:
            for daemon in (*managed, *unmanaged.daemons(files, runtime)):
                runtime_check = _RuntimeCheck(files, runtime, mirror, environment, daemon)
                findings += await runtime_check.run(has_node=not node.remedy)
        except MirrorError as failure:
            text, _, remedy = str(failure).partition("; ")
            findings.append(error(runtime, text, remedy or "correct that, and run this again"))
    findings += unmanaged.check_users(files, runtimes, mirror.url)
    return [*findings, *ports.check_runtimes(files, runtimes, mirror.url)]


async def check_node(url: str) -> Finding:
    """Whether a node's proxy answers at ``url``."""
    try:
        await _served_tags(url)
    except NotRunning as failure:
        if isinstance(failure.__cause__, TimeoutError):  # the kernel accepts for a stopped process
            text = f"no node answers at {url}: {failure}, so pulls hang"
            return error("node", text, f"restart it ({RESTARTS[None].command}), and read its log")
        text = f"no node answers at {url}: {failure}, so runtimes pull from the registries"
        remedy = (
            f"start it ({run_command()}, or: systemctl enable --now eagle-node); if it listens "
            "elsewhere: eagle-node mirror install --proxy URL"
        )
        if url == DEFAULT_PROXY and not (await check_node(UNPRIVILEGED_PROXY)).remedy:
            remedy = (
                f"the node at {UNPRIVILEGED_PROXY} lacks this port: restart it, as the service or "
                "with CAP_NET_BIND_SERVICE; or, if you trust all users of this host: eagle-node "
                f"mirror install --proxy {UNPRIVILEGED_PROXY}"
            )
        return error("node", text, remedy)
    return ok("node", f"a node answers at {url}")


async def check_cri_pull(runtime: Runtime, socket: Path, url: str, registry: str) -> list[Finding]:
    """Whether the runtime at ``socket`` pulls from ``registry`` through the node at ``url``.

    A second finding warns if a user could take the port that it has used. The check needs none of
    the runtime's files, so it works in a container.
    """
    tag = f"check-{secrets.token_hex(8)}"
    reference = f"{registry}/{REPOSITORY}:{tag}"
    images = f"images of {'any registry' if registry == PLACEHOLDER_REGISTRY else registry}"
    try:
        await clients.call_cri(socket, "PullImage", reference)
    except NotRunning as failure:
        return [warning(runtime, f"not tested with a pull: {failure}", f"start {runtime}")]
    except PullFailed:
        pass
    else:
        with suppress(NotRunning, PullFailed):
            await clients.call_cri(socket, "RemoveImage", reference)
    move = (
        f"on the host: {ACTIVATIONS[runtime].command}; if the chart does not configure {runtime}, "
        f"first give it the mirror {DEFAULT_PROXY}"
    )
    try:
        if tag in await _served_tags(url):
            used = url
        elif url == DEFAULT_PROXY and await _has_served(UNPRIVILEGED_PROXY, tag):
            used = UNPRIVILEGED_PROXY
        else:
            used = ""
    except NotRunning as failure:
        return [error("node", f"no node answers at {url}: {failure}", "read the node's log")]
    if used:
        passed = ok(runtime, f"{images} are pulled through the node (CRI)")
        return [passed, *ports.check_port(used, move=move)]
    text = f"{images} bypass the node: {runtime} has not read the mirror's configuration"
    return [error(runtime, text, f"on the host: {ACTIVATIONS[runtime]}")]


class _RuntimeCheck:
    """Checks one runtime. Raises `MirrorError` if its files cannot be read.

    The files say nothing about an unmanaged ``daemon``, so only its pulls are checked.
    """

    def __init__(
        self,
        files: HostFiles,
        runtime: Runtime,
        mirror: Mirror,
        environment: Mapping[str, str],
        daemon: UnmanagedDaemon | None,
    ) -> None:
        self._files = files
        self._runtime = runtime
        self._mirror = mirror
        self._environment = {**environment, **daemon.environment} if daemon else environment
        self._socket = clients.socket_of(runtime, self._environment)
        self._installed = show(files, runtime, mirror).registries
        self._mirrored = dict(self._installed)
        """Also those of Docker's ``hosts.toml`` files, which people write themselves."""
        backup, _ = read_backup(files)
        self._plan = install(files, [runtime], mirror, backup)
        self._has_outdated_tables = has_outdated_tables(files, mirror.url, backup)
        self._install = f"eagle-node mirror install --runtime {runtime}"
        is_containerd = runtime is Runtime.CONTAINERD and daemon is None
        self._containerd = ContainerdConfig(files) if is_containerd else None
        self._roots = self._containerd.roots if self._containerd else []
        self._unmanaged = daemon
        if daemon is not None:
            names = [docker.HUB] if runtime is Runtime.DOCKER else mirror.registries or [ALL_OTHERS]
            self._installed = {}
            self._mirrored = dict.fromkeys(names, daemon.config)

    async def run(self, *, has_node: bool) -> list[Finding]:
        info = await self._docker_info()
        if self._runtime is Runtime.DOCKER and (not info or clients.has_containerd_store(info)):
            self._roots = [docker.CERTS]
            self._mirrored |= docker.mirrored_by_hand(self._files, self._mirror.url)
        findings = [] if self._unmanaged else list(self._check_files())
        images = await self._image_per_registry() if self._files.is_this_host else {}
        bypasses = list(self._check_bypasses(images, findings, info))
        if not self._mirrored:
            return [*findings, *bypasses]
        if not self._files.is_this_host:
            text = "not tested with a pull: the system below --root does not run here"
            remedy = "run eagle-node mirror check on that host"
            return [*findings, *bypasses, warning(self._runtime, text, remedy)]
        daemon = await self._check_daemon(info)
        findings += daemon
        can_pull = self._runtime is not Runtime.BUILDKIT or self._files.has_program("buildkitd")
        if has_node and can_pull and not any(each.level is Level.ERROR for each in daemon):
            # A placeholder stands for all other registries.
            names = [PLACEHOLDER_REGISTRY if x == ALL_OTHERS else x for x in self._mirrored]
            hosts = [name for name in names if "/" not in name and "*" not in name]
            tested = [name for name in hosts if name in self._mirror.registries]
            if self._mirror.has_defaults or not tested:
                tested += [name for name in hosts if name not in tested]
            del tested[_MAX_REGISTRIES:]
            findings += [await self._check_pull(name) for name in self._by_tag(tested)]
            findings += await self._check_upstreams(tested, images)
            if docker.HUB not in (*images, *self._mirror.registries):
                findings += await self._check_company_proxy()
        return [*findings, *bypasses]

    async def _docker_info(self) -> Mapping[str, Any]:
        """Empty for other runtimes, and if dockerd cannot be asked."""
        is_here = self._runtime is Runtime.DOCKER and self._files.is_this_host
        return await clients.docker_info(self._environment) if is_here else {}

    def _check_files(self) -> Iterator[Finding]:
        runtime = self._runtime
        if not self._mirrored:
            why = f"its configuration does not name {self._mirror.url}"
            if self._containerd and not self._roots and self._files.glob(f"{CERTS}/*/hosts.toml"):
                path = self._containerd.effective_file().path
                why = f"{path} has no config_path, so containerd does not read {CERTS}"
            remedy = self._install if self._plan.needed else "follow the warnings below"
            yield error(runtime, f"it does not pull through the node: {why}", remedy)
        elif ALL_OTHERS not in self._mirrored and runtime is not Runtime.DOCKER:
            for name in self._mirror.registries:
                if name not in self._mirrored:
                    text = f"images of {name} are not configured to be pulled through the node"
                    yield error(runtime, text, f"{self._install} --registry {name}")
        by_default = "nothing, if this is intended"
        if self._installed and self._has_outdated_tables:
            by_default = self._install
            text = "the runtimes' settings for registries have changed, and the node's have not"
            yield warning(runtime, text, self._install)
        is_outdated = any(change.path == docker.HUB_HOSTS for change in self._plan.needed)
        if runtime is Runtime.DOCKER and self._installed and is_outdated:
            text = f"{docker.HUB_HOSTS} is missing or outdated, and Docker 28 and later need it"
            yield warning(runtime, text, f"{self._install} --registry {docker.HUB}")
        is_podman = Runtime.PODMAN in runtime.sharing_files
        overridden = registries_conf.overridden(self._files, self._mirror.url) if is_podman else []
        for name in overridden:
            text = f"its mirror for {name} overrides a later setting, such as blocked or location"
            yield error(runtime, text, self._install)
        for note in self._plan.notes:
            if any(note.startswith(f"pulls from {name} do not") for name in overridden):
                continue  # that is true only after the next install
            # The node itself is asked later, and `_check_bypasses` covers Docker's HTTPS proxy.
            if ":" in note and CONFIG not in note and "--https-proxy" not in note:
                text, _, remedy = note.partition("; ")
                yield warning(runtime, text, remedy or by_default)
        if is_podman and registries_conf.binds_apptainer(self._files, self._mirror.url):
            text = "apptainer cannot pull without the node: it takes only the first mirror"
            yield warning(runtime, text, self._install)
        if is_podman and registries_conf.hides_signatures(self._files, self._mirror.url):
            text = "it finds no signatures through the node, so pulls that need one fail"
            yield error(runtime, text, self._install)

    def _check_bypasses(
        self, images: Mapping[str, str], findings: Sequence[Finding], docker_info: Mapping[str, Any]
    ) -> Iterator[Finding]:
        """The registries that this host uses without the node, unless ``findings`` name them."""
        runtime = self._runtime
        used = [*self._mirror.registries, *images]
        if self._files.is_this_host:
            used += _logins(runtime, self._environment)
        if runtime is Runtime.DOCKER:
            used += filter(containerd.is_registry, self._files.directories(docker.CERTS))
            if self._mirrored and not self._installed:
                used.append(docker.HUB)
        named = {each.remedy.rpartition("--registry ")[2] for each in findings}
        is_podman = Runtime.PODMAN in runtime.sharing_files
        for name in dict.fromkeys(used):
            if is_podman and registries_conf.breaks_port(self._files, self._mirror.url, name):
                text = f"pulls from {name} fail: the mirror of its host counts for that port too"
                yield error(runtime, text, f"{self._install} --registry {name}")
                continue
            is_explained = any(x.text.startswith(f"pulls from {name} do not") for x in findings)
            if name in named or is_explained or is_host_local(name) or self._is_mirrored(name):
                continue
            remedy = f"{self._install} --registry {name}"
            if runtime is Runtime.DOCKER and name != docker.HUB:
                remedy = (
                    "if you accept that Docker cannot pull while the node is down: "
                    f"{self._install} --https-proxy --registry {name} --restart"
                )
                if clients.has_containerd_store(docker_info):
                    public = "for public images, write a hosts.toml (docs/runtimes.md)"
                    remedy = f"{public}; for private ones, {remedy}"
            yield warning(runtime, f"images of {name} bypass the node", remedy)

    async def _check_daemon(self, docker_info: Mapping[str, Any]) -> list[Finding]:
        """Whether the running daemon has read its files."""
        runtime = self._runtime
        if runtime is Runtime.DOCKER:
            return self._check_dockerd(docker_info)
        if runtime is Runtime.BUILDKIT:
            return await _check_builders(self._mirror.url, self._environment)
        if self._containerd and (file := self._containerd.effective_file()).content is not None:
            started = await asyncio.to_thread(clients.listener_started, self._socket)
            if started is not None and started < self._files.resolve(file.path).stat().st_mtime:
                text = f"it was started before {file.path} was last changed"
                text += ", so it may not have read it"
                return [warning(runtime, text, str(ACTIVATIONS[runtime]))]
        return []

    def _check_dockerd(self, info: Mapping[str, Any]) -> list[Finding]:
        runtime = self._runtime
        url = self._mirror.url
        if not info:
            return []
        if clients.is_rootless(info):
            text = f"the dockerd at {self._socket} is rootless, so it is not tested"
            return [error(runtime, text, "to test root's Docker, unset DOCKER_HOST")]
        proxied = list(filter(self._is_proxied, self._installed))
        if proxied and not proxy_variables.is_node(info.get("HttpsProxy"), [url]):
            text = f"dockerd was started without the HTTPS proxy of {self._installed[proxied[0]]}"
            return [error(runtime, text, str(RESTARTS[runtime]))]
        if self._unmanaged and url not in clients.docker_mirrors(info):
            return [error(runtime, self._unmanaged.text, self._unmanaged.remedy(url))]
        if self._unmanaged and docker.HUB not in docker.mirrored_by_hand(
            self._unmanaged.files, url
        ):
            text = f"dockerd sees no {docker.HUB_HOSTS} with the node; Docker 28 and later need it"
            return [warning(runtime, text, unmanaged.SEE_DOCS)]
        if docker.HUB in self._installed and url not in clients.docker_mirrors(info):
            text = f"dockerd has not read {docker.CONFIG} since it was changed"
            return [error(runtime, text, str(ACTIVATIONS[runtime]))]
        proxy = docker.installed_proxy(self._files)
        if proxy is None or not clients.has_containerd_store(info):
            return []
        if TrustStores(Path(proxy.data_dir, RECORD)).has_system_file():
            return []
        text = "the containerd image store gets no token through the node: it does not trust the CA"
        remedy = f"{self._install} --https-proxy --registry {proxy.registries[0]} --restart"
        return [error(runtime, text, remedy)]

    def _by_tag(self, registries: Sequence[str]) -> Sequence[str]:
        """Those that the runtime asks the node about tags. `_check_files` warns of the others."""
        if Runtime.PODMAN not in self._runtime.sharing_files:
            return registries
        digest_only = registries_conf.digest_only(self._files, self._mirror.url)
        return [name for name in registries if name not in digest_only]

    async def _check_pull(self, registry: str) -> Finding:
        """Have the runtime pull an image that only the node has, and ask the node about it."""
        runtime = self._runtime
        url = self._mirror.url
        tag = f"check-{secrets.token_hex(8)}"
        images = f"images of {'any registry' if registry == PLACEHOLDER_REGISTRY else registry}"
        is_proxied = self._is_proxied(registry)
        try:
            tool = await self._pull(f"{registry}/{REPOSITORY}:{tag}")
            if tag in await _served_tags(url):
                how = f"{tool}, HTTPS proxy" if is_proxied else tool
                return ok(runtime, f"{images} are pulled through the node ({how})")
            source = "another node"
            why = "the image came, but not from this node"
            if url == DEFAULT_PROXY and await _has_served(UNPRIVILEGED_PROXY, tag):
                source = UNPRIVILEGED_PROXY
                why = f"{runtime} still uses the former port"
        except NotRunning as failure:
            text = f"not tested with a pull: {failure}"
            remedy = failure.remedy or f"start {runtime}"
            return warning(runtime, text, f"{remedy} and run this again")
        except PullFailed as failure:
            if _REJECTED in str(failure):
                text = f"not tested with a pull: its policy.json rejects {registry}/{REPOSITORY}"
                return warning(runtime, text, "nothing, or allow that image there")
            source = "the registry itself"
            why = str(failure)
        if is_proxied:
            text = f"{images} are not pulled through the HTTPS proxy at {url}: {why}"
            remedy = f"{self._install} --https-proxy --registry {registry}; {RESTARTS[runtime]}"
            return error(runtime, text, remedy)
        remedy = f"look for another table of this registry (mirror show), or {unmanaged.SEE_DOCS}"
        if runtime in ACTIVATIONS:
            remedy = str(ACTIVATIONS[runtime])
        if self._containerd and runtime in self._plan.activations:
            remedy = self._install  # a restart alone does not help
        if runtime is Runtime.DOCKER and registry not in self._installed:
            remedy = "put the node first in its hosts.toml; Docker before 28 ignores that file"
        if self._unmanaged and runtime is Runtime.CONTAINERD:
            why = self._unmanaged.text
            remedy = self._unmanaged.remedy(url)
        text = f"{images} are pulled from {source}, not from the node at {url}: {why}"
        return error(runtime, text, remedy)

    async def _check_upstreams(
        self, tested: Sequence[str], images: Mapping[str, str]
    ) -> list[Finding]:
        """Whether the node reaches the registries of this host's images, and the named ones."""
        runtime = self._runtime
        url = self._mirror.url
        is_podman = Runtime.PODMAN in runtime.sharing_files
        locations = registries_conf.locations(self._files, url) if is_podman else {}
        used = filter(self._is_mirrored, images)
        named = [x for x in tested if x not in (PLACEHOLDER_REGISTRY, *registries_conf.WELL_KNOWN)]
        given = filter(self._is_mirrored, self._mirror.registries)
        asked = list(dict.fromkeys([*given, *named, *used]))[:_MAX_REGISTRIES]
        with_login = own_logins(self._files, runtime)
        checks = []
        for name in asked:
            image = images.get(name, NO_IMAGE)
            registry, _, path = f"{locations.get(name, name)}/{image}".partition("/")
            checks.append(
                check_upstream(
                    runtime,
                    url,
                    registry,
                    path,
                    self._plan.upstreams,
                    is_proxied=self._is_proxied(name),
                    withholds_login=is_podman or runtime is Runtime.BUILDKIT or name in with_login,
                )
            )
        return await asyncio.gather(*checks)

    async def _check_company_proxy(self) -> list[Finding]:
        """If the runtime has a proxy, whether the node reaches Docker Hub: it may need that too."""
        runtime = self._runtime
        url = self._mirror.url
        variables = proxy_variables.read(self._files, runtime)
        if runtime is Runtime.DOCKER:
            variables = docker.site_proxy(self._files, read_backup(self._files)[0], url)
        proxy = variables.get(proxy_variables.HTTPS)
        if not proxy or proxy_variables.is_node(proxy.value, [url]):
            return []
        if not self._is_mirrored(docker.HUB):
            return []
        found = await check_upstream(runtime, url, docker.HUB, NO_IMAGE, self._plan.upstreams)
        if found.level is Level.OK:
            return [found]
        remedy = f"{proxy.path} gives {runtime} a proxy; if the node lacks it: {_SET_PROXY}"
        return [warning(runtime, found.text, remedy)]  # this host may never use Docker Hub

    def _is_proxied(self, registry: str) -> bool:
        """Whether the node is Docker's HTTPS proxy for it, and not its mirror."""
        is_docker = self._runtime is Runtime.DOCKER
        return is_docker and registry != docker.HUB and registry in self._installed

    def _is_mirrored(self, registry: str) -> bool:
        """containerd does not look at ``_default`` for a registry that has a directory."""
        directories = {name for root in self._roots for name in self._files.directories(root)}
        has_own = not directories.isdisjoint(containerd.directory_names(registry))
        return registry in self._mirrored or (ALL_OTHERS in self._mirrored and not has_own)

    async def _pull(self, reference: str) -> str:
        """Pull and remove ``reference``. Returns the name of the tool that was used."""
        if self._runtime is Runtime.DOCKER:
            await clients.docker_pull(self._socket, reference)
            return "dockerd"
        if self._runtime is Runtime.PODMAN:
            return await clients.podman_pull(reference)
        if self._runtime is Runtime.BUILDKIT:
            await clients.build_from(self._socket, reference)
            return "buildctl"
        if self._containerd and not exists(self._socket):
            raise NotRunning(f"containerd does not listen at {self._socket}")
        try:
            await clients.call_cri(self._socket, "PullImage", reference)
            await clients.call_cri(self._socket, "RemoveImage", reference)
            return "CRI"
        except NotRunning:
            if not self._containerd:
                raise
        hosts = (self._roots or [CERTS])[0]
        await clients.ctr_pull(self._socket, reference, hosts)
        return f"ctr --hosts-dir {hosts}; CRI is switched off"

    async def _image_per_registry(self) -> dict[str, str]:
        """Empty if the runtime cannot be asked."""
        try:
            return image_per_registry(await self._images())
        except (NotRunning, PullFailed):
            return {}

    async def _images(self) -> list[str]:
        """The names and tags of the runtime's images. The tag may be ``<none>``."""
        if self._runtime is Runtime.BUILDKIT:
            return []
        if self._runtime is Runtime.DOCKER:
            return await clients.docker_images(self._socket)
        if self._runtime is Runtime.PODMAN:
            return await clients.podman_images()
        if self._containerd and self._containerd.is_cri_off and exists(self._socket):
            return await clients.ctr_images(self._socket)
        return await clients.cri_images(self._socket)


def _logins(runtime: Runtime, environment: Mapping[str, str]) -> Iterator[str]:
    """The registries of a runtime's login files. Only the names are read."""
    from eagle_node.registry.names import parse_registry

    for path in _login_files(runtime, environment):
        try:
            document = json.loads(path.read_bytes())
        except (OSError, ValueError):
            continue
        if not isinstance(document, dict):
            continue
        for key in [*table(document, "auths"), *table(document, "credHelpers")]:
            with suppress(EagleError):  # a key may be a URL, or a registry with a path
                yield parse_registry(key.rpartition("://")[2].partition("/")[0])


def _login_files(runtime: Runtime, environment: Mapping[str, str]) -> list[Path]:
    """Where this user, the user of sudo and the kubelet keep logins (containers-auth.json(5))."""
    if runtime not in (Runtime.DOCKER, Runtime.PODMAN, Runtime.BUILDKIT):
        return [Path("/var/lib/kubelet/config.json")]
    from eagle_node.registry.credentials import docker_login_files, podman_login_files

    if runtime is Runtime.PODMAN:
        return podman_login_files(environment)
    return docker_login_files(environment)


def image_per_registry(names: Iterable[str]) -> dict[str, str]:
    """An image of each registry as ``repository:tag``: the first with a tag, else ``latest``."""
    from eagle_node.registry.images import parse_image

    found: dict[str, str] = {}
    for name in sorted(names, key=lambda each: each.endswith(":<none>")):
        with suppress(EagleError):  # runtimes write <none> for a missing name or tag
            image = parse_image(name.removesuffix(":<none>"), default_registry=docker.HUB)
            found.setdefault(image.registry, f"{image.repository.name}:{image.reference}")
    return found


async def check_upstream(
    runtime: Runtime,
    url: str,
    registry: str,
    image: str,
    upstreams: Iterable[RuntimeRegistry],
    *,
    is_proxied: bool = False,
    withholds_login: bool = False,
) -> Finding:
    """Whether the node at ``url`` gets an image's manifest from its registry.

    ``upstreams`` are the runtime's registry settings, for the remedy. ``is_proxied`` says that the
    node is its HTTPS proxy, so it has no fallback. ``withholds_login``: it sends a mirror none.
    """
    from eagle_node.registry.responses import MANIFESTS

    repository, _, tag = image.rpartition(":")
    headers = {"Accept": ", ".join(MANIFESTS), "User-Agent": CHECK_AGENT}
    path = f"{url}/v2/{repository}/manifests/{tag}?ns={registry}"
    message = ""
    code = ""
    try:
        # Registries count a GET as a pull, so send one only to read an error message.
        status, _ = await clients.request("HEAD", path, headers=headers)
        if status not in (200, 401, 404):
            status, body = await clients.request("GET", path, headers=headers)
            errors = json.loads(body).get("errors") or [{}]
            message = str(errors[0].get("message") or f"status {status}")
            code = str(errors[0].get("code"))
    except (NotRunning, ValueError, AttributeError) as failure:
        status = 0
        message = error_text(failure)
    if status == 200:
        return ok(runtime, f"the node gets {registry}/{image} from the registry")
    if status == 401 and withholds_login:
        text = f"images of {registry} that need a login bypass the node"
        remedy = f"give the node a login (docker-config in {CONFIG})"
        if runtime is not Runtime.BUILDKIT:
            remedy += ", or use it as HTTPS proxy"
        return warning(runtime, f"{text}: {runtime} does not send its own to a mirror", remedy)
    # Some registries answer 400 for a name that they lack. Without an error code it is no registry.
    has_failed = status in (0, 403, 429) or status >= 500 or (status, code) == (400, "UNSUPPORTED")
    if not has_failed:
        login = "; the registry requires a login" if status == 401 else ""
        return ok(runtime, f"the node reaches {registry}{login}")
    settings = next((settings_of(each) for each in upstreams if each.name == registry), [])
    effect = f"{runtime} pulls directly"
    if is_proxied:
        effect = "pulls through it as HTTPS proxy fail"
    text = f"the node cannot pull from {registry}, so {effect}: {message}"
    return error(runtime, text, _remedy(registry, status, message, settings))


def _remedy(registry: str, status: int, message: str, settings: Sequence[str]) -> str:
    """The remedy for a failed request. Without the runtime's ``settings`` they are guessed."""
    if status == 429:
        return f"wait, or give the node an account at the registry (docker-config in {CONFIG})"
    if status == 400:
        return (
            "check the registry's URL (eagle-node config show); if it has http:// and the registry "
            "speaks TLS, give the runtime its CA instead, and run: eagle-node mirror install"
        )
    is_plain = "does not speak TLS" in message
    needs_ca = "certificate" in message
    has_ca = any(each.startswith("ca-file") for each in settings)
    if not settings and (is_plain or needs_ca or status == 403):
        url = f"{'http' if is_plain else 'https'}://{registry}"
        ca_files = ["/path/to/ca.pem"] if needs_ca else []
        settings = settings_of(RuntimeRegistry(name=registry, url=url, ca_files=ca_files))
    then = f"then: {ACTIVATIONS[None].command}"
    if needs_ca and has_ca:
        then += "; if it has that, remove the runtime's outdated CA, and run mirror install again"
    if settings:
        return f"the node needs a [[registry]] table in {CONFIG} with {', '.join(settings)}; {then}"
    return (
        f"check that this host reaches it (curl -v {default_registry_url(registry)}/v2/); "
        f"if it needs a proxy: {_SET_PROXY}"
    )


async def _served_tags(url: str) -> list[object]:
    """Tags of the check image that the node has served; `NotRunning` when no node answers."""
    path = f"{url}/v2/{REPOSITORY}/tags/list?ns={PLACEHOLDER_REGISTRY}"
    _, body = await clients.request("GET", path, timeout_s=10)
    with suppress(ValueError):
        match json.loads(body):
            case {"name": name, "tags": list(tags)} if name == REPOSITORY:
                return tags
    raise NotRunning("something else, or an older node, listens there")


async def _has_served(url: str, tag: str) -> bool:
    with suppress(NotRunning):
        return tag in await _served_tags(url)
    return False


async def _check_builders(url: str, environment: Mapping[str, str]) -> list[Finding]:
    """Whether the containers of buildx reach the node at ``url``, and have it as a mirror."""
    dockerd = clients.socket_of(Runtime.DOCKER, environment)
    address = url.partition("://")[2]
    findings = []
    with suppress(NotRunning):
        for container in await clients.docker_get(dockerd, "/containers/json?all=true"):
            if not (found := _BUILDER.fullmatch(container["Names"][0])):
                continue
            archive = f"/containers/{container['Id']}/archive?path={buildkit.CONFIG}"
            _, configuration = await clients.call_docker(dockerd, "GET", archive)
            is_on_host = table(container, "HostConfig").get("NetworkMode") == "host"
            subject = f"the buildx builder {found[1]}"
            if address not in configuration:
                why = "it was made without this configuration"
            elif is_host_local(address) and not is_on_host:
                why = f"it has a network of its own, and cannot reach {address}"
            else:
                findings.append(ok(Runtime.BUILDKIT, f"{subject} has the node as its mirror"))
                continue
            text = f"{subject} bypasses the node: {why}"
            findings.append(warning(Runtime.BUILDKIT, text, buildkit.remake(found[1])))
    return findings
