"""The precedence of configuration sources, and checks across options."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from eagle_node.common.errors import UsageError
from eagle_node.common.net import Address
from eagle_node.common.text import without_secrets
from eagle_node.config.config import Config
from eagle_node.config.load import (
    FILE_VARIABLE,
    assemble,
    from_environment,
    from_flags,
    load,
    service_file,
)
from eagle_node.config.values import ContainerdStoreOption, Role

DATA = Path("/var/lib/eagle-node")
PINS = {"seeder": ["10.0.0.1"], "tracker": ["http://10.0.0.1:6969"]}


def from_flags_only(flags: Mapping[str, Sequence[str]]) -> Config:
    """The configuration of a command line."""
    return assemble(from_flags(flags), default_data_dir=DATA)


def test_no_options_give_the_defaults_with_all_four_roles() -> None:
    assert from_flags_only({}) == Config()


def test_flag_wins_over_environment_over_file_over_default(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('cache-size = "1MB"\nupload-limit = "1MB"\nrack = "file"\n')
    config = load(
        {"cache-size": ["3MB"]},
        file=str(file),
        environment={"EAGLE_NODE_CACHE_SIZE": "2MB", "EAGLE_NODE_UPLOAD_LIMIT": "2MB"},
    )
    assert config.cache_size == 3_000_000
    assert config.upload_limit == 2_000_000
    assert config.rack == "file"
    assert config.download_limit == 0


def test_the_opentelemetry_variable_has_the_lowest_precedence(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('otlp-endpoint = "http://file:4318"\n')
    shared = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://shared:4318/"}
    assert load({}, file=None, environment={}).otlp_endpoint == ""
    assert load({}, file=None, environment=shared).otlp_endpoint == "http://shared:4318"
    assert load({}, file=str(file), environment=shared).otlp_endpoint == "http://file:4318"


def test_proxy_variables_have_the_lowest_precedence(tmp_path: Path) -> None:
    """As curl reads them: lower case first; the file can set another proxy, or none."""
    shared = {"HTTPS_PROXY": "proxy:3128", "https_proxy": "http://lower:3128/", "NO_PROXY": "a,b"}
    config = load({}, file=None, environment=shared)
    assert (config.https_proxy, config.no_proxy) == ("http://lower:3128", "a,b")
    file = tmp_path / "node.toml"
    file.write_text('https-proxy = "none"\nhttp-proxy = "u:p@own:80"\n')
    config = load({}, file=str(file), environment=shared)
    assert (config.https_proxy, config.http_proxy) == ("none", "http://u:p@own:80")
    assert config.no_proxy == "a,b"


@pytest.mark.parametrize("url", ["socks5://u:secret@p:1080", "https://u:secret@p", "http://u:se:p"])
def test_an_invalid_proxy_is_reported_without_its_password(url: str) -> None:
    with pytest.raises(UsageError, match=r"HTTPS_PROXY: .*write http://") as caught:
        load({}, file=None, environment={"HTTPS_PROXY": url})
    assert "se" not in str(caught.value).replace("user", "")
    assert without_secrets(str(caught.value)) == str(caught.value)


@pytest.mark.parametrize(
    ("text", "endpoint"),
    [
        ("http://10.0.0.9:4318", "http://10.0.0.9:4318"),
        ("https://otel.example/tenant/", "https://otel.example/tenant"),
        ("http://10.0.0.9:4318/v1/traces", "http://10.0.0.9:4318"),
    ],
)
def test_the_collector_url_may_end_with_the_traces_path(text: str, endpoint: str) -> None:
    assert from_flags_only({"otlp-endpoint": [text]}).otlp_endpoint == endpoint


@pytest.mark.parametrize(
    "text", ["10.0.0.9:4318", "grpc://10.0.0.9:4317", "http://user:word@host:4318", "http://h?k=v"]
)
def test_an_invalid_collector_url_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match=r"OTEL_EXPORTER_OTLP_ENDPOINT.*http://host:4318"):
        load({}, file=None, environment={"OTEL_EXPORTER_OTLP_ENDPOINT": text})


def test_the_environment_can_name_the_file(tmp_path: Path) -> None:
    """``EAGLE_NODE_CONFIG`` stands for ``--config``, which wins over it."""
    (tmp_path / "a.toml").write_text('rack = "a"')
    (tmp_path / "b.toml").write_text('rack = "b"')
    environment = {"EAGLE_NODE_CONFIG": str(tmp_path / "a.toml")}
    assert load({}, file=None, environment=environment).rack == "a"
    assert load({}, file=str(tmp_path / "b.toml"), environment=environment).rack == "b"


def test_client_commands_default_to_the_file_of_the_service(tmp_path: Path) -> None:
    installed = tmp_path / "config.toml"
    assert service_file(None, {}, installed=installed) is None
    installed.touch()
    assert service_file(None, {}, installed=installed) == str(installed)
    assert service_file(None, {FILE_VARIABLE: "mine"}, installed=installed) == "mine"
    assert service_file("given", {FILE_VARIABLE: "mine"}, installed=installed) == "given"


def test_lists_are_replaced_not_joined() -> None:
    """A flag that repeats takes the place of the variable's whole list."""
    environment = {
        "EAGLE_NODE_SEEDER": "10.0.0.1 10.0.0.2:7",
        "EAGLE_NODE_P2P_URL_PATTERN": r"a,b \d{2,3}",
    }
    flags = {"seeder": ["10.0.0.3"], "role": ["auto"]}
    config = load(flags, file=None, environment=environment)
    assert config.seeder == (Address("10.0.0.3", 55008),)
    assert config.p2p_url_pattern == ("a,b", r"\d{2,3}")


def test_unknown_and_empty_variables_are_ignored() -> None:
    """Kubernetes injects some for a service called eagle-node."""
    environment = {"EAGLE_NODE_SERVICE_HOST": "10.96.0.1", "EAGLE_NODE_ROLE": ""}
    assert from_environment(environment) == {}


def test_bind_applies_to_all_ports_for_other_nodes() -> None:
    config = from_flags_only({"bind": ["127.0.0.1"], "seeder-port": ["0"]})
    assert config.bind == "127.0.0.1"
    assert config.listen_address(config.seeder_port) == Address("127.0.0.1", 0)
    assert config.listen_address(config.tracker_port) == Address("127.0.0.1", 6969)
    assert config.listen_address(config.gossip_port) == Address("127.0.0.1", 7946)
    assert config.listen_address(config.raft_port) == Address("127.0.0.1", 7947)


@pytest.mark.parametrize(
    ("flags", "roles"),
    [
        ({}, set(Role)),
        (PINS, {Role.PROXY, Role.PEER}),
        ({**PINS, "role": ["auto"]}, {Role.PROXY, Role.PEER}),
        ({**PINS, "role": ["proxy,peer,seeder"]}, {Role.PROXY, Role.PEER, Role.SEEDER}),
        ({"role": ["tracker"]}, {Role.TRACKER}),
    ],
)
def test_static_roles_follow_from_seeder_and_tracker(
    flags: Mapping[str, Sequence[str]], roles: set[Role]
) -> None:
    config = from_flags_only(flags)
    assert config.roles == roles
    assert not config.in_cluster


BOTH = {Role.PROXY, Role.PEER}
ELECTED = {Role.SEEDER, Role.TRACKER}


@pytest.mark.parametrize(
    ("flags", "roles", "elected"),
    [
        ({"role": ["auto"]}, BOTH, ELECTED),
        ({"join": ["10.0.0.1"]}, BOTH, ELECTED),
        ({"vip": ["10.0.0.9/24"]}, BOTH, ELECTED),
        ({"role": ["auto"], "seeder": ["10.0.0.1"]}, BOTH, ELECTED),
        ({"role": ["auto"], "exclude-role": ["seeder,vip"]}, BOTH, {Role.TRACKER}),
        ({"role": ["auto,seeder"]}, BOTH | {Role.SEEDER}, {Role.TRACKER}),
        ({"role": ["proxy,peer"], "join": ["10.0.0.1"]}, BOTH, set()),
        ({"role": ["seeder"], "join": ["10.0.0.1"]}, {Role.SEEDER}, set()),
        ({**PINS, "join": ["10.0.0.1"]}, BOTH, ELECTED),
    ],
)
def test_only_auto_adds_elected_roles(
    flags: Mapping[str, Sequence[str]], roles: set[Role], elected: set[Role]
) -> None:
    config = from_flags_only(flags)
    assert config.in_cluster
    assert config.roles == roles
    assert config.elected == elected


@pytest.mark.parametrize(
    ("flags", "places"),
    [
        ({"role": ["auto"]}, ["mdns"]),
        ({"join": ["10.0.0.1", "dns:nodes.example"]}, ["10.0.0.1:7946", "dns:nodes.example:7946"]),
        ({"vip": ["10.0.0.9/24"], "gossip-port": ["7000"]}, ["mdns", "10.0.0.9:7000"]),
        ({"vip": ["10.0.0.9/24"], "join": ["10.0.0.9"]}, ["10.0.0.9:7946"]),
    ],
)
def test_join_targets_default_to_mdns_and_include_the_virtual_ip(
    flags: Mapping[str, Sequence[str]], places: list[str]
) -> None:
    assert list(map(str, from_flags_only(flags).join)) == places


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"role": ["proxy,peer"]}, "needs a seeder: name one with --seeder"),
        ({"role": ["proxy,peer"], "seeder": ["10.0.0.1"]}, "needs a tracker: name one"),
        ({"seeder": ["10.0.0.1"]}, "needs a tracker: name one"),
        ({"tracker": ["http://10.0.0.1:6969"]}, "needs a seeder: name one"),
        ({"role": ["seeder"]}, "needs a tracker: name one"),
        (
            {"role": ["seeder"], "exclude-role": ["seeder"], "join": ["a"]},
            "which --exclude-role excludes",
        ),
        ({"exclude-role": ["seeder"]}, "it needs --role auto or --join"),
        ({**PINS, "role": ["auto,seeder"]}, "--seeder and --tracker make them static"),
        ({"upload-limit": ["5Q"]}, "--upload-limit: '5Q' is not a size"),
        (
            {"registry": ["a.io=https://b.example", "A.io=https://c.example"]},
            "registry a.io is configured twice",
        ),
    ],
)
def test_conflicting_options_are_named_in_the_error(
    flags: Mapping[str, Sequence[str]], expected: str
) -> None:
    with pytest.raises(UsageError) as caught:
        from_flags_only(flags)
    assert expected in str(caught.value)


def test_a_wrong_variable_is_named() -> None:
    """An error in the environment names the variable, not the flag."""
    with pytest.raises(UsageError, match=r"^EAGLE_NODE_TORRENT_PORT: 'tcp://1' is not a port"):
        from_environment({"EAGLE_NODE_TORRENT_PORT": "tcp://1"})


def test_dedupe_needs_the_containerd_store() -> None:
    with pytest.raises(UsageError, match=r"--containerd-store auto"):
        load({"containerd-dedupe": ["true"]}, file=None, environment={})
    config = load(
        {"containerd-dedupe": ["true"], "containerd-store": ["/data/containerd"]},
        file=None,
        environment={},
    )
    assert config.containerd_dedupe
    assert config.containerd_store == ContainerdStoreOption(path=Path("/data/containerd"))
    config = load({"containerd-store": ["auto"]}, file=None, environment={})
    assert config.containerd_store == ContainerdStoreOption(path=None)
