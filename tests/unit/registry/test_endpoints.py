"""Where registries are reached."""

from __future__ import annotations

import pytest
from yarl import URL

from eagle_node.common.errors import Denied, UsageError
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig
from eagle_node.registry.endpoints import Endpoints, RegistryEndpoint, in_no_proxy

MAPPED = RegistryConfig(name="GHCR.io", url="http://10.0.0.1:5000/cache/")


def test_a_name_is_reached_by_https_unless_mapped() -> None:
    """``--registry`` decides; Docker Hub's registry is not at docker.io."""
    endpoints = Endpoints(Config(registry=(MAPPED,)))
    assert endpoints.of("quay.io").base == URL("https://quay.io")
    assert endpoints.of("[2001:db8::1]:5000").base == URL("https://[2001:db8::1]:5000")
    assert endpoints.of("docker.io").base == URL("https://registry-1.docker.io")
    url = endpoints.of("ghcr.io").url("/v2/a/tags/list", "last=a%2Fb")
    assert str(url) == "http://10.0.0.1:5000/cache/v2/a/tags/list?last=a%2Fb"


@pytest.mark.parametrize(
    ("name", "url"),
    [
        ("localhost:5000", "http://localhost:5000"),
        ("[::1]:5000", "http://[::1]:5000"),
        ("localhost:443", "https://localhost:443"),
    ],
)
def test_registries_on_the_host_itself_speak_plain_http(name: str, url: str) -> None:
    """As for containerd and Docker."""
    assert Endpoints(Config()).of(name).base == URL(url)


@pytest.mark.parametrize(
    ("url", "api"),
    [
        ("https://nexus.test/repository/hub/", "https://nexus.test/repository/hub/v2/"),
        ("https://harbor.test/v2/hub", "https://harbor.test/v2/hub/"),
        ("https://harbor.test/v2/a/b/", "https://harbor.test/v2/a/b/"),
        ("https://plain.test/v2", "https://plain.test/v2/"),
    ],
)
def test_a_registry_may_be_below_a_path(url: str, api: str) -> None:
    """What follows ``/v2/`` goes before its repositories, but not into what has no repository."""
    endpoint = Endpoints(Config(registry=(RegistryConfig(name="r", url=url),))).of("r")
    assert str(endpoint.url("/v2/library/a/manifests/1")) == f"{api}library/a/manifests/1"
    root = api.partition("/v2/")[0]
    assert str(endpoint.url("/v2/")) == f"{root}/v2/"
    assert str(endpoint.url("/v2/_catalog", "n=1")) == f"{root}/v2/_catalog?n=1"


def test_docker_hub_can_be_mapped_by_any_of_its_names() -> None:
    """The names are one registry."""
    config = RegistryConfig(name="registry-1.docker.io", url="https://hub.test")
    endpoints = Endpoints(Config(registry=(config,)))
    assert endpoints.of("docker.io").base == URL("https://hub.test")


def test_an_unconfigured_registry_can_be_a_404_that_names_the_option() -> None:
    endpoints = Endpoints(Config(registry=(MAPPED,), only_configured_registries=True))
    endpoints.of("ghcr.io")
    with pytest.raises(Denied, match=r"--registry quay\.io=URL") as caught:
        endpoints.of("quay.io")
    assert (caught.value.status, caught.value.code) == (404, "NAME_UNKNOWN")


@pytest.mark.parametrize(
    ("name", "url"),
    [
        ("a/b", "https://a.test"),
        ("a.test", "a.test"),
        ("a.test", "ftp://a.test"),
        ("a.test", "https://"),
        ("a.test", "https://a.test?x"),
        ("a.test", "https://user@a.test"),
        ("a.test", "https://a.test:port"),
    ],
)
def test_a_malformed_mapping_stops_the_program(name: str, url: str) -> None:
    """The error names the registry."""
    with pytest.raises(UsageError, match=name):
        Endpoints(Config(registry=(RegistryConfig(name=name, url=url),)))


def test_a_path_cannot_change_the_server() -> None:
    """``@evil.test`` after the authority would make it user information."""
    endpoint = Endpoints(Config()).of("quay.io")
    with pytest.raises(ValueError, match="absolute path"):
        endpoint.url("@evil.test/v2/")


def test_a_url_belongs_to_the_registry_of_its_origin() -> None:
    """So that a forward proxy's request gets the registry's CA."""
    endpoints = Endpoints(Config(registry=(MAPPED,)))
    assert endpoints.at(URL("http://10.0.0.1:5000/x")).name == "ghcr.io"
    assert endpoints.at(URL("http://10.0.0.1:5001/x")).name == "10.0.0.1:5001"


def test_names_with_the_same_url_are_aliases() -> None:
    registries = (
        MAPPED,
        RegistryConfig(name="mirror.test", url="http://10.0.0.1:5000/cache"),
        RegistryConfig(name="quay.test", url="https://quay.io"),
        RegistryConfig(name="hub.test", url="https://registry-1.docker.io/"),
        RegistryConfig(name="gcr.io", url="https://other.test"),
        RegistryConfig(name="old.test", url="https://gcr.io"),
    )
    endpoints = Endpoints(Config(registry=registries))
    groups = (("ghcr.io", "mirror.test"), ("quay.io", "quay.test"), ("docker.io", "hub.test"))
    for group in groups:
        for name in group:
            assert (endpoints.aliases(name)[0], {*endpoints.aliases(name)}) == (name, {*group})
    assert endpoints.aliases("old.test") == ("old.test",)
    assert endpoints.aliases("unknown.test") == ("unknown.test",)


PROXY = "http://proxy.corp:3128"
ANY = RegistryEndpoint(name="r", base=URL("https://r"))


def through(config: Config, url: str, endpoint: RegistryEndpoint = ANY) -> str | None:
    """The proxy to ask for ``url``."""
    found = Endpoints(config).proxy_to(URL(url), endpoint)
    return None if found is None else str(found)


@pytest.mark.parametrize(
    ("entries", "host", "port", "direct"),
    [
        ("corp.example", "corp.example", 443, True),
        ("corp.example", "a.CORP.example.", 443, True),
        ("corp.example", "othercorp.example", 443, False),
        (".corp.example", "a.corp.example", 443, True),
        ("*.corp.example", "a.corp.example", 443, True),
        ("a, corp.example:5000 b", "corp.example", 5000, True),
        ("corp.example:5000", "corp.example", 443, False),
        ("10.0.0.0/8", "10.1.2.3", 443, True),
        ("10.0.0.0/8", "11.1.2.3", 443, False),
        ("10.1.2.3:5000", "10.1.2.3", 5000, True),
        ("10.1.2.3", "10.1.2.30", 443, False),
        ("fd00::/8", "fd00::7", 443, True),
        ("[fd00::7]:5000", "fd00::7", 5000, True),
        ("fd00::7", "10.1.2.3", 443, False),
        ("a,*", "anything", 443, True),
        ("", "corp.example", 443, False),
        (",., :5000", "corp.example", 5000, False),
    ],
)
def test_no_proxy_is_parsed_as_by_curl_and_go(
    entries: str, host: str, port: int, *, direct: bool
) -> None:
    """Names with all below them, addresses, networks, ports, and the asterisk."""
    assert in_no_proxy(entries, host, port) is direct


def test_each_scheme_has_its_proxy() -> None:
    """As the variables are named."""
    config = Config(https_proxy=PROXY, http_proxy="none", no_proxy="direct.example")
    assert through(config, "https://r.example/v2/") == PROXY
    assert through(config, "http://r.example/v2/") is None
    assert through(config, "https://direct.example/v2/") is None


def test_a_registry_can_override_or_disable_the_proxy() -> None:
    own = RegistryEndpoint(name="r", base=URL("https://r"), proxy="http://own:80")
    none = RegistryEndpoint(name="r", base=URL("https://r"), proxy="none")
    config = Config(https_proxy=PROXY, no_proxy="*")
    assert through(config, "https://r.example/", own) == "http://own"
    assert through(Config(https_proxy=PROXY), "https://r.example/", none) is None


@pytest.mark.parametrize(
    "host",
    ["localhost", "a.localhost", "127.0.0.1", "127.1", "0x7f000001", "[::1]", "169.254.169.254"],
)
def test_restricted_addresses_bypass_the_proxy(host: str) -> None:
    """At the proxy they would mean the proxy's own host."""
    assert through(Config(http_proxy=PROXY), f"http://{host}:5000/") is None


@pytest.mark.parametrize(
    ("url", "used"),
    [
        ("http://127.0.0.1:43002", False),
        ("http://localhost:43002", False),
        ("http://127.0.0.1:3128", True),
        ("http://proxy.corp:43002", True),
    ],
)
def test_a_proxy_that_is_the_node_itself_is_ignored(url: str, *, used: bool) -> None:
    """Where the host's runtimes use the node, the variable may be set for all programs."""
    assert (through(Config(https_proxy=url), "https://r.example/") is not None) is used


def test_proxy_credentials_appear_only_in_the_header() -> None:
    config = Config(https_proxy="http://me:p%40ss%3Aword@proxy.corp:3128")
    proxies = Endpoints(config)
    proxy = proxies.proxy_to(URL("https://r.example/"))
    assert proxy is not None
    assert proxy.headers == {"Proxy-Authorization": "Basic bWU6cEBzczp3b3Jk"}
    assert proxies.proxies() == (PROXY,)
    assert "p%40ss" not in repr(config) + repr(proxy) + str(proxy)
    assert "bWU6" not in repr(proxy)
