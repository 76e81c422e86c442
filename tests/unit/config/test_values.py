"""The syntax of option values."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.net import Address
from eagle_node.config import values
from eagle_node.config.values import DnsTarget, RegistryConfig, Role, RoleOption


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (values.SIZE, "50MB", 50_000_000),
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
        (values.REGISTRY, "a.io=https://b:8/", RegistryConfig(name="a.io", url="https://b:8")),
        (values.REGISTRY, "[::1]:5=http://[::]", RegistryConfig(name="[::1]:5", url="http://[::]")),
        (
            values.LEASE_STORE,
            "etcds://node:p%40ss@10.0.0.1,[2001:db8::7]:2381?ca-file=/etc/ca.pem",
            values.EtcdOption(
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
        (values.CONTAINERD_STORE, "auto", "auto"),
        (values.CONTAINERD_STORE, "/data", Path("/data")),
        (values.OTLP_URL, "https://otel.example/tenant/", "https://otel.example/tenant"),
        (values.OTLP_URL, "http://10.0.0.9:4318/v1/traces", "http://10.0.0.9:4318"),
        (values.JOIN, "10.0.0.1", Address("10.0.0.1", 14301)),
        (values.JOIN, "node-1.example:7", Address("node-1.example", 7)),
        (values.JOIN, "[2001:db8::7]:7", Address("2001:db8::7", 7)),
        (values.JOIN, "2001:db8::7", Address("2001:db8::7", 14301)),
        (values.JOIN, "dns:7", Address("dns", 7)),
        (values.JOIN, "dns:nodes.example", DnsTarget(name="nodes.example", port=14301)),
        (values.JOIN, "DNS:nodes.example.:7", DnsTarget(name="nodes.example.", port=7)),
        (values.JOIN, "mDNS", values.MdnsTarget()),
        (values.DNS_SERVER, "10.0.0.53", Address("10.0.0.53", 53)),
        (values.DNS_SERVER, "[2001:db8::53]:5353", Address("2001:db8::53", 5353)),
        (values.VIP, "10.0.0.9/24", values.VipAddress(ip=ip_address("10.0.0.9"), length=24)),
        (values.VIP, "10.0.0.9/32", values.VipAddress(ip=ip_address("10.0.0.9"), length=32)),
        (values.VIP, "2001:DB8::9/64", values.VipAddress(ip=ip_address("2001:db8::9"), length=64)),
    ],
)
def test_valid_values_are_parsed(kind: values.ValueType, text: str, value: object) -> None:
    assert kind.parse(text) == value


@pytest.mark.parametrize(
    ("text", "seconds"), [("2.5", 2.5), ("500ms", 0.5), ("1h30m", 5400), ("7d", 604800)]
)
def test_durations_have_units(text: str, seconds: float) -> None:
    assert values.SECONDS.parse(text) == seconds


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        (values.SIZE, "50X", "50MB"),
        (values.SIZE, "9" * 400, "is not a size"),
        (values.CACHE_SIZE, "50", "50 what?"),
        (values.CACHE_SIZE, "0.5", "0.5 what?"),
        (values.CACHE_SIZE, "50kB", "too little; write at least 1MB"),
        (values.DISK_SIZE, "2", "2 what?"),
        (values.RATE, "1000", "like 1000MB"),
        (values.RATE, "10B", "too little"),
        (values.RATE, "9" * 23 + "G", "too much"),
        (values.SECONDS, "1 hour", "like 30s, 5m"),
        (values.SECONDS, "99999d", "to ten years"),
        (values.count(minimum=1), "99999999", "too many"),
        (values.PORT, "65536", "1 to 65535"),
        (values.PORT, "http", "1 to 65535"),
        (values.SECONDS, "0", "is not a duration"),
        (values.SECONDS, "-1", "is not a duration"),
        (values.SECONDS_OR_ZERO, "-0", "is not a duration"),
        (values.SECONDS, "nan", "is not a duration"),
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
        (values.REGEX, "a{99999999999}", "regular expression"),
        (values.TRACKER_URL, "http://a..test", "is not a base URL"),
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
        (values.OTLP_URL, "10.0.0.9:4318", "http://host:4318"),
        (values.OTLP_URL, "grpc://10.0.0.9:4317", "http://host:4318"),
        (values.OTLP_URL, "http://user:word@host:4318", "http://host:4318"),
        (values.OTLP_URL, "http://h?k=v", "http://host:4318"),
        (values.JOIN, "", "dns:NAME[:PORT] or mdns"),
        (values.JOIN, "10.0.0.1:0", "invalid port 0"),
        (values.JOIN, "10.0.0.1:99999", "is not a join target"),
        (values.JOIN, "0.0.0.0", "is not a unicast address"),
        (values.JOIN, "http://10.0.0.1", "is not a join target"),
        (values.JOIN, "dns:", "is not a join target"),
        (values.JOIN, "dns:10.0.0.1", "is not a DNS name; write dns:NAME"),
        (values.JOIN, "dns:a..b", "is not a join target"),
        (values.JOIN, "dns:a b", "is not a join target"),
        (values.DNS_SERVER, "fe80::1", "fe80::1%eth0"),
        (values.DNS_SERVER, "fe80::1%a,b", "fe80::1%eth0"),
        (values.DNS_SERVER, "ns1.example", "is not a DNS server; write IP[:PORT]"),
        (values.DNS_SERVER, "10.0.0.53:0", "is not a DNS server"),
        (values.VIP, "10.0.0.9", "has no prefix length; write ADDR/LEN[@IFACE]"),
        (values.VIP, "10.0.0.9/33", "is not a virtual IP"),
        (values.VIP, "10.0.0.9/255.0.0.0", "has no prefix length"),
        (values.VIP, "node/24", "is not a virtual IP"),
        (values.VIP, "10.0.0.9/0", "prefix length 0"),
        (values.VIP, "10.0.0.0/24", "is the network itself"),
        (values.VIP, "10.0.0.255/24", "is the network's broadcast"),
        (values.VIP, "127.0.0.9/8", "cannot move between hosts"),
        (values.VIP, "fe80::9/64@eth0", "cannot move between hosts"),
        (values.VIP, "224.0.0.9/24", "cannot move between hosts"),
        (values.VIP, "10.0.0.9/24@", "names no interface after the @"),
        (values.VIP, "10.0.0.9/24@a-device-with-a-name", "names no interface after the @"),
        (values.VIP, "2001:db8::9%eth0/64", "cannot move between hosts"),
    ],
)
def test_invalid_values_are_refused_with_the_accepted_forms(
    kind: values.ValueType, text: str, expected: str
) -> None:
    with pytest.raises(ValueError) as caught:
        kind.parse(text)
    assert expected in str(caught.value)
    if kind in (values.JOIN, values.DNS_SERVER, values.VIP):
        assert repr(text) in str(caught.value)


ports = st.integers(1, 65535)
names = st.from_regex(r"([a-z0-9_]([a-z0-9_-]{0,20}[a-z0-9])?\.){0,3}[a-z_]{1,9}", fullmatch=True)
unicast = st.ip_addresses().filter(lambda ip: not (ip.is_unspecified or ip.is_multicast))
hosts = unicast.map(str) | names.filter(lambda name: name != "dns")


@given(
    st.builds(Address, hosts, ports)
    | st.builds(DnsTarget, name=names, port=ports)
    | st.just(values.MdnsTarget())
)
def test_join_targets_round_trip(target: values.JoinTarget) -> None:
    assert values.JOIN.parse(str(target)) == target


@given(
    st.ip_addresses(network="10.0.0.0/8") | st.ip_addresses(network="2001:db8::/32"),
    st.sampled_from([None, "eth0", "bond0.7"]),
)
def test_virtual_ips_round_trip(ip: IPv4Address | IPv6Address, interface: str | None) -> None:
    for length in (ip.max_prefixlen - 1, ip.max_prefixlen):
        vip = values.VipAddress(ip=ip, length=length, interface=interface)
        assert values.VIP.parse(str(vip)) == vip


@pytest.mark.parametrize(
    "rest",
    [
        "u:se%40c?r#e:t@db/eagle",
        "u@a:5432,[::1]:5433/eagle?target_session_attrs=read-write&sslmode=require",
        "/eagle?host=/run/postgresql&user=u@site",
        "%2Frun%2Fpostgresql",
    ],
)
def test_the_tracker_store_takes_the_urls_of_libpq(rest: str) -> None:
    url = f"postgresql://{rest}"
    assert values.TRACKER_STORE.parse(url) == url


@pytest.mark.parametrize(
    "rest",
    [
        "u:se%cret@db",
        "u:se%00cret@db",
        "u:se@cret@db",
        "u:se/cret@db",
        "u:se@cret/x@db",
        "db?password=se&cret",
        "db?password=se@cret",
    ],
)
def test_a_password_that_is_not_encoded_is_refused_and_not_shown(rest: str) -> None:
    with pytest.raises(ValueError, match="percent-encode the password") as caught:
        values.TRACKER_STORE.parse(f"postgresql://{rest}")
    assert "cret" not in str(caught.value)


def test_a_word_that_only_shares_some_letters_gets_no_suggestion() -> None:
    assert values.did_you_mean("verbose", ["debug", "info", "warning", "error"]) == ""
