"""How option values are read."""

from __future__ import annotations

from pathlib import Path

import pytest

from eagle_node.common.net import Address
from eagle_node.config import values
from eagle_node.config.values import EtcdOption, RegistryConfig, Role, RoleOption, ValueType


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (values.SIZE, "50MB", 50_000_000),
        (values.SIZE, "50M", 50 << 20),
        (values.PORT, "0", 0),
        (values.PORT, "65535", 65535),
        (values.SECONDS, "2.5", 2.5),
        (values.SECONDS_OR_ZERO, "0", 0.0),
        (values.SECONDS_OR_ZERO, "0.0", 0.0),
        (values.SECONDS_OR_ZERO, "2.5", 2.5),
        (values.SWITCH, "True", True),
        (values.ROLES, "auto", RoleOption(auto=True)),
        (values.ROLES, "proxy, Peer", RoleOption(roles=frozenset({Role.PROXY, Role.PEER}))),
        (values.ROLES, "auto,seeder", RoleOption(auto=True, roles=frozenset({Role.SEEDER}))),
        (values.EXCLUDED_ROLES, "vip, Voter", frozenset({"vip", "voter"})),
        (values.REACHABLE_IP, "192.0.2.7", "192.0.2.7"),
        (values.REACHABLE_IP, "2001:DB8:0::7", "2001:db8::7"),
        (values.IP, "0.0.0.0", "0.0.0.0"),
        (values.TRACKER_URL, "http://10.0.0.1:6969/", "http://10.0.0.1:6969"),
        (values.BLOB_STORE_URL, "s3://bucket/prefix", "s3://bucket/prefix"),
        (values.REGISTRY_NAME, "GHCR.io", "ghcr.io"),
        (values.REGISTRY_NAME, "localhost:5000", "localhost:5000"),
        (
            values.REGISTRY,
            "ghcr.io=https://harbor.example:8443/",
            RegistryConfig(name="ghcr.io", url="https://harbor.example:8443"),
        ),
        (
            values.REGISTRY,
            "[::1]:5000=http://[::1]:5000",
            RegistryConfig(name="[::1]:5000", url="http://[::1]:5000"),
        ),
        (
            values.LEASE_STORE,
            "etcds://node:p%40ss@10.0.0.1,[2001:db8::7]:2381?ca-file=/etc/ca.pem",
            EtcdOption(
                urls=("https://10.0.0.1:2379", "https://[2001:db8::7]:2381"),
                user="node",
                password="p@ss",
                ca_file=Path("/etc/ca.pem"),
            ),
        ),
        (values.REGEX, r"/blobs/sha256:", r"/blobs/sha256:"),
        (values.address(7), "10.0.0.1", Address("10.0.0.1", 7)),
        (values.address(7), "seeder-1.example:55008", Address("seeder-1.example", 55008)),
        (values.address(7), "[2001:db8::7]:55008", Address("2001:db8::7", 55008)),
        (values.address(7), "2001:db8::7", Address("2001:db8::7", 7)),
        (values.count(minimum=1), "1", 1),
        (values.one_of("text", "json"), "json", "json"),
        (values.PATH, "/etc/eagle-node/key", Path("/etc/eagle-node/key")),
    ],
)
def test_valid_values_are_parsed(kind: ValueType, text: str, value: object) -> None:
    assert kind.parse(text) == value


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        (values.SIZE, "50X", "50MB"),
        (values.SIZE, "9" * 400, "is not a size"),
        (values.PORT, "65536", "1 to 65535"),
        (values.PORT, "http", "1 to 65535"),
        (values.SECONDS, "0", "seconds above 0"),
        (values.SECONDS, "-1", "seconds above 0"),
        (values.SECONDS_OR_ZERO, "-0", "seconds above 0"),
        (values.SECONDS, "nan", "seconds above 0"),
        (values.SWITCH, "yes", "true or false"),
        (values.ROLES, "proxy,peeer", "did you mean peer?"),
        (values.ROLES, "autom", "did you mean auto?"),
        (values.EXCLUDED_ROLES, "proxy", "'proxy' is not a role to exclude"),
        (values.ROLES, "", "proxy,peer,seeder,tracker"),
        (values.REACHABLE_IP, "node-1", "is not an IP address"),
        (values.REACHABLE_IP, "0.0.0.0", "is not a unicast address"),
        (values.REACHABLE_IP, "ff02::1", "is not a unicast address"),
        (values.TRACKER_URL, "10.0.0.1:6969", "http://host:port"),
        (values.TRACKER_URL, "http://user@10.0.0.1", "http://host:port"),
        (values.TRACKER_URL, "http://10.0.0.1:99999", "http://host:port"),
        (values.BLOB_STORE_URL, "/var/blobs", "file:///dir"),
        (values.REGISTRY_NAME, "https://ghcr.io", "host or host:port"),
        (values.REGISTRY, "ghcr.io", "NAME=URL"),
        (values.REGISTRY, "ghcr.io=harbor.example", "https://host[:port]"),
        (values.REGISTRY, "ghcr.io=https://harbor.example?x", "https://host[:port]"),
        (values.REGISTRY, "gh cr=https://harbor.example", "host or host:port"),
        (values.LEASE_STORE, "http://10.0.0.1:2379", "write etcd://HOST:PORT"),
        (values.LEASE_STORE, "etcd://10.0.0.1,", "write etcd://HOST:PORT"),
        (values.LEASE_STORE, "etcds://10.0.0.1?ca=/etc/ca.pem", "ca-file=PATH"),
        (values.REGEX, "(", "regular expression"),
        (values.REGEX, "", "matches everything"),
        (values.address(7), "8080", "host:port"),
        (values.address(7), ":8080", "host:port"),
        (values.address(7), "a:b:c", "host:port"),
        (values.address(7), "[::1", "host:port"),
        (values.address(7), "host:port", "host:port"),
        (values.count(minimum=1), "0", "at least 1"),
        (values.one_of("text", "json"), "jsn", "did you mean json?"),
        (values.NAME, " ", "empty"),
        (values.TEXT, "a\nb", "printable"),
        (values.PATH, "", "not a file name"),
    ],
)
def test_invalid_values_are_refused_with_the_accepted_forms(
    kind: ValueType, text: str, expected: str
) -> None:
    with pytest.raises(ValueError) as caught:
        kind.parse(text)
    assert expected in str(caught.value)
