"""The sources of the configuration, their precedence, and checks across options."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.errors import UsageError
from eagle_node.common.net import Address
from eagle_node.config.config import OPTIONS, Config
from eagle_node.config.load import FILE_VARIABLE, load, parse_toml, run_command, service_file
from eagle_node.config.shared import SharedSettings, write_settings
from eagle_node.config.values import KeepEntry, RegistryConfig, Role
from tests.support import write

PATH = Path("/etc/node.toml")
TABLE = "[[registry]]\nname = 'a'\nurl = 'http://a'\n"
STATIC = "seeder=10.0.0.1 tracker=http://10.0.0.1:6969"
BASE, ELECTED = {Role.PROXY, Role.PEER}, {Role.SEEDER, Role.TRACKER}


def loaded(flags: str = "", file: Path | None = None, **environment: str) -> Config:
    """The configuration; ``flags`` is ``name=value name=value …``."""
    texts: dict[str, list[str]] = {}
    for name, _, text in (flag.partition("=") for flag in flags.split()):
        texts.setdefault(name, []).append(text)
    return load(texts, file=str(file) if file else None, environment=environment)


def refusal(read: Callable[[], object]) -> str:
    """The text of the `UsageError` that ``read`` raises; empty if there is none."""
    try:
        read()
    except UsageError as error:
        return str(error)
    return ""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "node.toml"


def test_no_options_give_the_defaults_with_all_four_roles() -> None:
    assert replace(loaded(), data_dir=Config().data_dir) == Config(name=socket.gethostname())


def test_flag_wins_over_environment_over_file_over_default(file: Path) -> None:
    file.write_text("cache-size = '1MB'\nupload-limit = '1MB'\ndownload-limit = '1MB'\n")
    config = loaded(
        "cache-size=4MB cache-size=3MB",
        file,
        EAGLE_NODE_CACHE_SIZE="2MB",
        EAGLE_NODE_UPLOAD_LIMIT="2MB",
    )
    assert (config.cache_size, config.upload_limit, config.download_limit) == (3e6, 2e6, 1e6)
    assert config.cache_reserve == 1 << 30


def test_a_repeated_flag_adds_to_a_list_of_exceptions() -> None:
    config = loaded("role=auto exclude-role=seeder exclude-role=vip,voter no-proxy=a no-proxy=b")
    assert config.exclude_role == {"seeder", "vip", "voter"}
    assert config.no_proxy == "a,b"


def test_a_repeated_role_adds_to_the_roles() -> None:
    assert loaded("role=seeder role=tracker,peer").roles == {Role.SEEDER, Role.TRACKER, Role.PEER}


def test_standard_variables_have_the_lowest_precedence(file: Path) -> None:
    """As curl reads them, the one in lower case wins."""
    standard = {"HTTPS_PROXY": "proxy:3128", "https_proxy": "http://lower:3128/", "NO_PROXY": "a,b"}
    standard["OTEL_EXPORTER_OTLP_ENDPOINT"] = "http://shared:4318/"
    config = loaded("", None, **standard)
    assert (config.https_proxy, config.otlp_endpoint) == ("http://lower:3128", "http://shared:4318")
    file.write_text('https-proxy = "none"\nhttp-proxy = "u:p@own:80"\notlp-endpoint = "http://own"')
    config = loaded("", file, **standard)
    assert (config.https_proxy, config.http_proxy) == ("none", "http://u:p@own:80")
    assert (config.no_proxy, config.otlp_endpoint) == ("a,b", "http://own")


def test_the_standard_endpoint_for_traces_wins_over_the_general_one() -> None:
    standard = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://shared"}
    standard["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"] = "http://traces/otlp/v1/traces"
    assert loaded("", None, **standard).otlp_endpoint == "http://traces/otlp"


def test_an_invalid_standard_endpoint_for_traces_is_no_error() -> None:
    general = "OTEL_EXPORTER_OTLP_ENDPOINT"
    traces = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"
    assert loaded("", None, **{general: "a:4317", traces: "http://b"}).otlp_endpoint == "http://b"
    assert not loaded("", None, **{general: "http://a", traces: "b:4317"}).otlp_endpoint
    own = loaded("otlp-endpoint=http://own", None, **{general: "a:4317"})
    assert (own.otlp_endpoint, own.otlp_variable) == ("http://own", "")


@pytest.mark.parametrize(
    ("name", "value", "has_traces"),
    [
        ("OTEL_TRACES_EXPORTER", "none", False),
        ("OTEL_TRACES_EXPORTER", "zipkin", False),
        ("OTEL_TRACES_EXPORTER", "console,otlp", True),
        ("OTEL_TRACES_EXPORTER", "", True),
        ("OTEL_SDK_DISABLED", "TRUE", False),
        ("OTEL_SDK_DISABLED", "false", True),
    ],
)
def test_the_standard_endpoint_counts_only_if_traces_are_to_go_there(
    name: str, value: str, has_traces: bool
) -> None:
    standard = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://shared", name: value}
    assert bool(loaded("", None, **standard).otlp_endpoint) == has_traces
    assert loaded("otlp-endpoint=http://own", None, **standard).otlp_endpoint == "http://own"


@pytest.mark.parametrize(
    "url",
    [
        "socks5://u:secret@p:1080",
        "https://u:secret@p",
        "http://u:se:p",
        "u:secret@xn--a.test",
        r"domain\u:secret@p",
    ],
)
def test_an_invalid_proxy_is_reported_by_its_variable_without_its_password(url: str) -> None:
    assert refusal(lambda: loaded(HTTPS_PROXY=url)) == (
        "HTTPS_PROXY: this is not an HTTP proxy; write http://host:port (user and password go "
        "before the host, percent-encoded) or none"
    )


def test_unknown_and_empty_variables_are_ignored() -> None:
    """Kubernetes sets some for a service called eagle-node."""
    assert loaded(EAGLE_NODE_SERVICE_HOST="10.96.0.1", EAGLE_NODE_ROLE="") == loaded()


def test_the_environment_names_the_file_unless_the_flag_does(file: Path) -> None:
    file.write_text('rack = "a"')
    assert loaded(EAGLE_NODE_CONFIG=str(file)).rack == "a"
    assert loaded("", file, EAGLE_NODE_CONFIG="/nonexistent").rack == "a"


def test_client_commands_default_to_the_file_of_the_service(file: Path) -> None:
    assert service_file(None, {}, installed=file) is None
    file.touch()
    assert service_file(None, {}, installed=file) == str(file)
    assert service_file(None, {FILE_VARIABLE: "mine"}, installed=file) == "mine"
    assert service_file("given", {FILE_VARIABLE: "mine"}, installed=file) == "given"


def test_a_node_that_is_started_by_hand_gets_the_file_of_the_service(file: Path) -> None:
    assert run_command(file) == "eagle-node run"
    file.touch()
    assert run_command(file) == f"eagle-node run --config {file}"


def test_a_flag_replaces_the_whole_list_of_a_variable() -> None:
    variables = {"EAGLE_NODE_SEEDER": "a b:7", "EAGLE_NODE_P2P_URL_PATTERN": r"a,b \d{2,3}"}
    config = loaded("seeder=10.0.0.3 role=auto", None, **variables)
    assert config.seeder == (Address("10.0.0.3", 14301),)
    assert config.p2p_url_pattern == ("a,b", r"\d{2,3}")


def test_bind_applies_to_the_ports_for_other_nodes() -> None:
    assert loaded("bind=127.0.0.1").listen_address(7) == Address("127.0.0.1", 7)


@pytest.mark.parametrize(
    ("flags", "roles", "elected"),
    [
        (STATIC, BASE, None),
        (f"{STATIC} role=auto", BASE, None),
        (f"{STATIC} role=proxy,peer,seeder", BASE | {Role.SEEDER}, None),
        ("role=tracker", {Role.TRACKER}, None),
        ("role=auto", BASE, ELECTED),
        ("join=10.0.0.1", BASE, ELECTED),
        ("vip=10.0.0.9/24", BASE, ELECTED),
        ("lease-store=etcd://a", BASE, ELECTED),
        ("role=auto seeder=10.0.0.1", BASE, ELECTED),
        ("role=auto exclude-role=seeder,vip", BASE, {Role.TRACKER}),
        ("role=auto,seeder", BASE | {Role.SEEDER}, {Role.TRACKER}),
        ("role=proxy,peer join=10.0.0.1", BASE, set()),
        ("role=seeder join=10.0.0.1", {Role.SEEDER}, set()),
        (f"{STATIC} join=10.0.0.1", BASE, ELECTED),
    ],
)
def test_roles_follow_from_options(flags: str, roles: set[Role], elected: set[Role] | None) -> None:
    """``elected`` is None outside a cluster."""
    config = loaded(flags)
    assert (set(config.roles), set(config.elected)) == (roles, elected or set())
    assert config.in_cluster is (elected is not None)


@pytest.mark.parametrize(
    ("flags", "targets"),
    [
        ("role=auto", "mdns"),
        ("join=10.0.0.1 join=dns:nodes.example", "10.0.0.1:14301 dns:nodes.example:14301"),
        ("vip=10.0.0.9/24 peer-port=7000", "mdns 10.0.0.9:7000"),
        ("vip=10.0.0.9/24 join=10.0.0.9", "10.0.0.9:14301"),
    ],
)
def test_join_targets_default_to_mdns_and_include_the_virtual_ip(flags: str, targets: str) -> None:
    assert " ".join(map(str, loaded(flags).join)) == targets


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("role=proxy,peer", "needs a seeder: name one with --seeder"),
        ("role=proxy,peer seeder=10.0.0.1", "needs a tracker: name one"),
        ("seeder=10.0.0.1", "needs a tracker: name one"),
        ("tracker=http://10.0.0.1:6969", "needs a seeder: name one"),
        ("role=seeder", "needs a tracker: name one"),
        ("role=seeder exclude-role=seeder join=a", "which --exclude-role excludes"),
        (f"{STATIC} role=auto,seeder", "--seeder and --tracker make them static"),
        ("registry=a.io=https://b registry=A.io=https://c", "registry a.io is configured twice"),
        ("containerd-dedupe=true", "add --containerd-store auto"),
    ],
)
def test_conflicting_options_are_named_in_the_error(flags: str, expected: str) -> None:
    assert expected in refusal(lambda: loaded(flags))


@pytest.mark.parametrize(
    ("key", "written", "value"),
    [
        ("cache-size", '"100GiB"', 100 << 30),
        ("upload-limit", "50000000", 50_000_000),
        ("torrent-port", "0", 0),
        ("only-configured-registries", "true", True),
        ("source-timeout", "2.5", 2.5),
        ("seeder", '["10.0.0.1", "a:7"]', (Address("10.0.0.1", 14301), Address("a", 7))),
        ("tracker", '["http://a/", "https://[::1]"]', ("http://a:14301", "https://[::1]:14301")),
        ("tracker", '"http://10.0.0.1:6969"', ("http://10.0.0.1:6969",)),
        ("data-dir", '"data"', Path("/etc/data")),
        ("containerd-store", '"root"', Path("/etc/root")),
    ],
)
def test_the_file_has_toml_types_or_the_texts_of_flags(
    key: str, written: str, value: object
) -> None:
    assert parse_toml(f"{key} = {written}", PATH) == {key: value}


def test_registries_are_tables_with_paths_relative_to_the_file() -> None:
    files = "ca-file = 'ca.pem'\nclient-cert-file = '/node.pem'\nclient-key-file = '/node.key'\n"
    text = f"{TABLE}{files}proxy = 'proxy:3128'\nplain-http-storage = true\n"
    text += TABLE.replace("'a'", "'b'")
    plain = RegistryConfig(name="a", url="http://a")
    full = replace(plain, ca_file=Path("/etc/ca.pem"), proxy="http://proxy:3128")
    full = replace(full, client_cert_file=Path("/node.pem"), client_key_file=Path("/node.key"))
    tables = (replace(full, plain_http_storage=True), replace(plain, name="b"))
    assert parse_toml(text, PATH) == {"registry": tables}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("\nupload-limt = 5", "node.toml:2: upload-limt: unknown key; did you mean upload-limit?"),
        ("upload_limit = 5", "did you mean upload-limit?"),
        ("[cache]\nsize = 5", "node.toml:1: cache: unknown key; did you mean cache-size?"),
        (
            f"{TABLE}zone = 'z'",
            "node.toml:4: [[registry]] zone: this option is not a key of the table",
        ),
        ("[[keep]]\nname = 'a'\nrack = 'r'", "move the line above the first table"),
        (f"{TABLE}[[registry]]\nname = 'b'\nurl = 'b'", "node.toml:6: [[registry]] url"),
        ("\ncache-size = 50", "node.toml:2: cache-size: 50 what? Write a unit, like 50GB"),
        ("qqq = 1", "node.toml:1: qqq: unknown key"),
        ("rack = 7", "node.toml:1: rack: 7 is not a string"),
        *((f"{name}-port = 0", "replaced by peer-port") for name in ("gossip", "raft", "tracker")),
        ("torrent-port = '61007'", "torrent-port: '61007' is not a whole number"),
        ("torrent-port = true", "torrent-port: true is not a whole number"),
        ("only-configured-registries = 'true'", "'true' is not true or false"),
        ("cache-size = 1.5", 'cache-size: 1.5 is not a size like "50MB" or 50000000'),
        ("cache-reserve = '101%'", "cache-reserve: '101%' is not a percentage"),
        ("cache-size = '1.5X'", "node.toml:1: cache-size: '1.5X' is not a size"),
        ("seeder = [1]", "seeder: 1 is not a string or a list of such"),
        ("rack = ['a']", "rack: ['a'] is not a string"),
        ("registry = 'a=b'", "registry: 'a=b' is not a [[registry]] table"),
        ("[registry]\nname = 'a'", "is not a [[registry]] table"),
        ("[[registry]]\nurl = 'http://a'", "a [[registry]] table has no name"),
        ("[[registry]]\nname = 'a'\n[[registry.mirror]]", "a [[registry.mirror]] table has no url"),
        ("[[registry]]\nname = 'a'\nmirror = ['http://b']", "not a [[registry.mirror]] table"),
        ("[[registry]]\nname = '*'\nurl = 'http://a'", "url is for one registry"),
        ("[[registry]]\nname = 'a'\nexclude = ['App:1']", "not a pattern of repositories"),
        (
            TABLE + "ca_file = 'x'",
            "node.toml:4: [[registry]] ca_file: unknown key; did you mean ca-file?",
        ),
        (
            TABLE + "plain-http-storage = 'yes'",
            "node.toml:4: [[registry]] plain-http-storage: 'yes' is not true or false",
        ),
        (
            "[[registry]]\nname = 'a:65536'",
            "node.toml:2: [[registry]] name: 'a:65536' is not a registry name; "
            "write host or host:port",
        ),
        ("[[registry]]\nname = 1", "node.toml:2: [[registry]] name: 1 is not a string"),
        (
            "[[registry]]\nname = 'a'\nurl = 'a'",
            "node.toml:3: [[registry]] url: 'a' is not a base URL; write https://host[:port]",
        ),
        (
            "[[registry]]\nname = 'a'\nurl = 'http://xn--a'",
            "node.toml:3: [[registry]] url: 'http://xn--a' is not a base URL; "
            "write https://host[:port]",
        ),
        (
            TABLE + "client-cert-file = 'x'",
            "registry a: client-cert-file and client-key-file go together",
        ),
        ("rack = ", "node.toml: not TOML"),
    ],
)
def test_an_error_names_file_line_and_key(file: Path, text: str, expected: str) -> None:
    file.write_text(text)
    assert expected in refusal(lambda: loaded("", file))


def test_a_file_that_cannot_be_read_is_named(file: Path) -> None:
    assert f"{file}: No such file" in refusal(lambda: loaded("", file))
    assert f"{file.parent}: Is a directory" in refusal(lambda: loaded("", file.parent))
    file.write_bytes(b'rack = "\xe9"')
    assert f"{file}: it is not UTF-8" in refusal(lambda: loaded("", file))


@given(st.sampled_from(list(OPTIONS)), st.text() | st.text("0123456789abcdef:./@eth", max_size=30))
def test_any_text_is_parsed_or_refused_as_a_usage_error(name: str, text: str) -> None:
    refusal(lambda: load({name: [text]}, file=None, environment={}))


@given(st.text())
def test_any_file_is_parsed_or_refused_with_its_name(text: str) -> None:
    assert (refusal(lambda: parse_toml(text, PATH)) or str(PATH)).startswith(str(PATH))


@given(
    st.sampled_from(list(OPTIONS)),
    st.integers(-(1 << 63), (1 << 63) - 1)
    | st.floats()
    | st.text(st.characters(codec="ascii", exclude_categories=["C"])).map(json.dumps)
    | st.lists(st.integers(0, 9))
    | st.sampled_from(["true", "false", "{ a = 1 }", "1979-05-27"]),
)
def test_any_toml_value_is_parsed_or_refused_with_its_key(name: str, value: object) -> None:
    assert name in (refusal(lambda: parse_toml(f"{name} = {value}", PATH)) or name)


def test_keep_takes_names_and_tables(tmp_path: Path) -> None:
    text = 'keep = ["a", {name = "b", selector = {gpu = "yes"}, docker-config = "login.json"}]'
    path = tmp_path / "config.toml"
    config = load({}, file=str(path), environment={}, texts={path: text})
    selector = frozenset({("gpu", "yes")})
    table = KeepEntry(name="b", selector=selector, docker_config=(tmp_path / "login.json",))
    assert config.keep == (KeepEntry(name="a"), table)


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ('image = "a"', "has no name"),
        ('name = "a", selektor = {}', "did you mean selector"),
        ('name = "a", selector = {gpu = true}', "is not a table of strings"),
        ('name = "a b"', "is not an image"),
    ],
)
def test_a_wrong_entry_of_keep_is_named(table: str, message: str) -> None:
    with pytest.raises(UsageError, match=f"node.toml:1: keep.*{message}"):
        parse_toml(f"keep = [{{{table}}}]", PATH)


def test_drop_ins_override_the_file_in_the_order_of_their_names(file: Path) -> None:
    write(file, "zone = 'file'\nrack = 'file'\nname = 'file'\n")
    for name, text in {
        "20-b.toml": "zone = 'b'",
        "10-a.toml": "zone = 'a'\nrack = 'a'\ndata-dir = 'data'",
        "30-c.toml.bak": "zone = 'c'",
        ".40-d.toml": "not TOML",
    }.items():
        write(file.parent / "conf.d" / name, text)
    config = loaded(file=file)
    assert (config.zone, config.rack, config.name) == ("b", "a", "file")
    assert config.data_dir == file.parent / "conf.d" / "data"
    write(file.parent / "conf.d/50-e.toml", "\nzoen = 'e'")
    assert "conf.d/50-e.toml:2: zoen" in refusal(lambda: loaded(file=file))


@pytest.mark.skipif(os.geteuid() != 0, reason="chown needs root")
def test_drop_ins_of_another_user_are_refused(file: Path) -> None:
    write(file, "")
    os.chown(write(file.parent / "conf.d/a.toml", "").parent, 4242, 4242)
    assert "belongs to another user" in refusal(lambda: loaded(file=file))


def with_cluster(file: Path, text: str, options: dict[str, object], flags: str = "") -> Config:
    write(file, f"data-dir = 'data'\ncluster-key-file = 'key'\n{text}")
    write_settings(file.parent / "data", SharedSettings().changed(options=options))
    return loaded(flags, file)


def test_the_clusters_settings_count_where_the_host_sets_nothing(file: Path) -> None:
    options: dict[str, object] = {"cache-size": "5GB", "upload-limit": "5MB", "keep": ["a", "b"]}
    config = with_cluster(file, "upload-limit = '1MB'\nkeep = ['b', 'c']", options)
    assert (config.cache_size, config.upload_limit) == (5e9, 1e6)
    assert [each.name for each in config.keep] == ["a", "b", "c"]
    assert with_cluster(file, "keep = []", options).keep == ()
    write(file, "data-dir = 'data'")
    assert loaded(file=file).cache_size == Config().cache_size, "without a key they do not count"


def test_the_tables_of_a_registry_are_merged_key_by_key(file: Path) -> None:
    shared = [{"name": "a", "url": "http://shared", "include": ["team/*"]}, {"name": "b"}]
    own = "[[registry]]\nname = 'a'\nca-file = '/ca.pem'"
    first, second = with_cluster(file, own, {"registry": shared}).registry
    assert (first.url, first.include, first.ca_file) == (
        "http://shared",
        ("team/*",),
        Path("/ca.pem"),
    )
    assert second.name == "b"
    first, _ = with_cluster(file, own, {"registry": shared}, "registry=a=http://flag").registry
    assert (first.url, first.include, first.ca_file) == ("http://flag", ("team/*",), None)


@pytest.mark.parametrize(
    "options",
    [
        {"api-listen": "0.0.0.0"},
        {"docker-config": "/root/.docker/config.json"},
        {"keep": [{"name": "hf://a/b", "token-file": "/etc/eagle-node/keys/cluster.key"}]},
        {"registry": [{"name": "a", "ca-file": "../../etc/passwd"}]},
        {"registry": [{"name": "a", "mirror": [{"url": "http://m", "client-key-file": "/k"}]}]},
        {"https-proxy": "http://user:secret@proxy"},
        {"cache-size": 50},
        {"of-a-later-release": 1},
    ],
)
def test_the_cluster_opens_no_port_names_no_file_and_stops_no_node(
    file: Path, options: dict[str, object]
) -> None:
    assert with_cluster(file, "", options) == with_cluster(file, "", {})
