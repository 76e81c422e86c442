"""The configuration file."""

from __future__ import annotations

from pathlib import Path

import pytest

from eagle_node.common.errors import UsageError
from eagle_node.common.net import Address
from eagle_node.config.config import Config
from eagle_node.config.load import assemble, parse_toml, read_file
from eagle_node.config.values import RegistryConfig

PATH = Path("/etc/eagle-node/node.toml")


def parsed(text: str) -> Config:
    """The configuration that a file makes alone."""
    return assemble(parse_toml(text, PATH), default_data_dir=Path("/var/lib/eagle-node"))


def test_keys_are_the_flags_names() -> None:
    """Values are TOML's own types, or the texts that the flags take."""
    config = parsed(
        """
        cache-size = "100GiB"
        upload-limit = 50000000
        torrent-port = 0
        only-configured-registries = true
        source-timeout = 2.5
        seeder = ["10.0.0.1", "10.0.0.2:7"]
        tracker = "http://10.0.0.1:6969"
        role = "proxy,peer"
        """
    )
    assert config.cache_size == 100 << 30
    assert config.upload_limit == 50_000_000
    assert config.torrent_port == 0
    assert config.only_configured_registries
    assert config.source_timeout == 2.5
    assert config.seeder == (Address("10.0.0.1", 55008), Address("10.0.0.2", 7))
    assert config.tracker == ("http://10.0.0.1:6969",)


def test_registries_are_tables() -> None:
    """Relative paths start at the file's directory."""
    config = parsed(
        """
        [[registry]]
        name = "ghcr.io"
        url = "https://harbor.example"
        ca-file = "harbor-ca.pem"
        client-cert-file = "/etc/pki/node.pem"
        client-key-file = "/etc/pki/node.key"
        proxy = "proxy:3128"
        plain-http-storage = true

        [[registry]]
        name = "localhost:5000"
        url = "http://localhost:5000"
        """
    )
    assert config.registry == (
        RegistryConfig(
            name="ghcr.io",
            url="https://harbor.example",
            ca_file=Path("/etc/eagle-node/harbor-ca.pem"),
            client_cert_file=Path("/etc/pki/node.pem"),
            client_key_file=Path("/etc/pki/node.key"),
            proxy="http://proxy:3128",
            plain_http_storage=True,
        ),
        RegistryConfig(name="localhost:5000", url="http://localhost:5000"),
    )


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("\nupload-limt = 5", f"{PATH}:2: upload-limt: unknown key; did you mean upload-limit?"),
        ("upload_limit = 5", "did you mean upload-limit?"),
        ("[cache]\nsize = 5", f"{PATH}:1: cache: unknown key; did you mean cache-size?"),
        ("qqq = 1", f"{PATH}:1: qqq: unknown key"),
        ("rack = 7", f"{PATH}:1: rack: 7 is not a string"),
        ("torrent-port = '61007'", "torrent-port: '61007' is not a whole number"),
        ("torrent-port = true", "torrent-port: true is not a whole number"),
        ("only-configured-registries = 'true'", "'true' is not true or false"),
        ("cache-size = 1.5", 'cache-size: 1.5 is not a size like "50MB" or 50000000'),
        ("cache-size = '1.5X'", f"{PATH}:1: cache-size: '1.5X' is not a size"),
        ("seeder = [1]", "seeder: 1 is not a string or a list of such"),
        ("rack = ['a']", "rack: ['a'] is not a string"),
        ("registry = 'a=b'", "registry: 'a=b' is not a [[registry]] table"),
        ("[registry]\nname = 'a'", "is not a [[registry]] table"),
        ("[[registry]]\nname = 'a'", "a [[registry]] table has no url"),
        (
            "[[registry]]\nname = 'a'\nurl = 'http://a'\nca_file = 'x'",
            f"{PATH}:4: [[registry]] ca_file: unknown key; did you mean ca-file?",
        ),
        (
            "[[registry]]\nname = 'a'\nurl = 'http://a'\nplain-http-storage = 'yes'",
            f"{PATH}:4: [[registry]] plain-http-storage: 'yes' is not true or false",
        ),
        ("[[registry]]\nname = 1", f"{PATH}:2: [[registry]] name: 1 is not a string"),
        (
            "[[registry]]\nname = 'a'\nurl = 'a'",
            f"{PATH}:1: registry a: 'a' is not a base URL; write https://host[:port]",
        ),
        (
            "[[registry]]\nname = 'a'\nurl = 'http://a'\nclient-cert-file = 'x'",
            "registry a: client-cert-file and client-key-file go together",
        ),
        ("rack = ", f"{PATH}: not TOML"),
    ],
)
def test_an_error_names_file_line_and_key(text: str, expected: str) -> None:
    with pytest.raises(UsageError) as caught:
        parsed(text)
    assert expected in str(caught.value)


def test_a_file_that_cannot_be_read_is_named(tmp_path: Path) -> None:
    """A missing file, a directory and foreign bytes are usage errors, not tracebacks."""
    (tmp_path / "latin.toml").write_bytes(b'rack = "\xe9"')
    for name, expected in [
        ("none.toml", "No such file"),
        (".", "Is a directory"),
        ("latin.toml", "UTF-8"),
    ]:
        with pytest.raises(UsageError, match=expected) as caught:
            read_file(tmp_path / name)
        assert str(tmp_path) in str(caught.value)
