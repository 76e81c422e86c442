"""Every parser of what comes from the network, with what it may raise and what it reads well.

A parser that is added here is fuzzed (`make fuzz`), and must take time in proportion to the length
of its input (`tests/unit/test_parsers.py`).
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address, IPv6Address
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qsl, urlencode

import msgspec
from msgspec import Struct
from multidict import CIMultiDict
from yarl import URL
from zeroconf import RecordUpdate, current_time_millis
from zeroconf._cache import DNSCache
from zeroconf._protocol.incoming import DNSIncoming
from zeroconf._protocol.outgoing import DNSOutgoing
from zeroconf.asyncio import AsyncServiceInfo

from eagle_node.api import schema
from eagle_node.api.routes import ROUTES
from eagle_node.api.server import parse_query
from eagle_node.cache.files import Header
from eagle_node.cache.hashes import PieceHashes
from eagle_node.cluster.arp import announcements, parse_advertisement, parse_arp
from eagle_node.cluster.discovery import MDNS_SERVICE, addresses_of, cluster_token
from eagle_node.common import json, yamux
from eagle_node.common.errors import EagleError
from eagle_node.common.http_server import csrf_error
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import Metrics, accepts_gzip, choose_format
from eagle_node.common.ranges import ByteRange, TooManyRanges, Unsatisfiable, resolve_ranges
from eagle_node.common.text import printable, without_secrets
from eagle_node.common.values import Digest, parse_digest
from eagle_node.common.wire import VERSIONS_HEADER, versions_in
from eagle_node.hub import documents as hub_documents
from eagle_node.hub import names as hub
from eagle_node.peer import protocol
from eagle_node.peer.records import SECRET_SIZE, BadFrame, FrameCodec, RecordCipher
from eagle_node.peer.server import Caller
from eagle_node.preheat import webhooks
from eagle_node.preheat.targets import parse_selection
from eagle_node.proxy.files import HEADER, parse_url
from eagle_node.proxy.tls_intercept import parse_head
from eagle_node.registry import images, names, responses
from eagle_node.registry.authenticator import parse_challenge, parse_token
from eagle_node.registry.credentials import ANONYMOUS, parse_docker_config, parse_helper_reply
from eagle_node.registry.documents import DocumentQuery
from eagle_node.registry.endpoints import with_mirror_links
from eagle_node.registry.health import PullLimits, parse_retry_after
from eagle_node.registry.redirects import next_url
from eagle_node.registry.responses import RequestedRange
from eagle_node.registry.transport import end_to_end
from eagle_node.runtimes import containerd, docker, rancher
from eagle_node.runtimes.mirrors import install
from eagle_node.runtimes.system_files import Mirror, Runtime
from eagle_node.tracker import messages as tracker_messages
from eagle_node.tracker.bittorrent import parse_announce, parse_scrape
from eagle_node.tracker.messages import Holder, NodeInfo, Summary
from tests.fuzz import gossip, leases
from tests.fuzz.examples import examples, messages_of
from tests.support import HAS_LIBTORRENT
from tests.unit.runtimes.files import MemoryFiles

_BASE = URL("https://registry.test")
_DIGEST = Digest("sha256:" + "5f" * 32)
_MDNS = AsyncServiceInfo(
    MDNS_SERVICE,
    f"{'ab' * 16}.{MDNS_SERVICE}",
    port=7946,
    properties={"cluster": cluster_token("default")},
    server="a.local.",
    addresses=[IPv4Address("192.0.2.7").packed],
)
_SIZE = 200 << 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Parser:
    """A function of bytes as they come, and inputs that it reads without an error."""

    read: Callable[[bytes], object]
    seeds: tuple[bytes, ...]
    refuses: tuple[type[Exception], ...] = (EagleError,)
    """What its callers expect for bad input; any other exception is a fault."""
    is_local: bool = False
    """It reads files of this host's administrator, who may wait for the longest of them."""

    def try_input(self, data: bytes) -> None:
        """Read ``data``; only an error that no caller expects comes out."""
        with suppress(*self.refuses):
            self.read(data)


def _text(read: Callable[[str], object], *seeds: str, refuses: Any = (EagleError,)) -> Parser:
    """A parser of a header's or a path's text, decoded as aiohttp does it."""
    return Parser(
        read=lambda data: read(data.decode("utf-8", "surrogateescape")),
        seeds=tuple(seed.encode() for seed in seeds),
        refuses=refuses,
    )


def _guard_host(text: str) -> str:
    request: Any = SimpleNamespace(method="GET", headers={"Host": text})
    return csrf_error(request, names=("a.test",))


def _answer_header(name: str, *seeds: str) -> Parser:
    """A header of a registry's answer on its way through the mirror."""

    def read(text: str) -> object:
        return with_mirror_links(CIMultiDict({name: text}), base=_BASE, registry="registry.test")

    return _text(read, *seeds)


def _json(read: Callable[[bytes], object], *seeds: str) -> Parser:
    return Parser(read=read, seeds=tuple(seed.encode() for seed in seeds))


def _message(kind: Any) -> Parser:
    """A message between nodes and trackers, or a list of them."""
    seeds = tuple(map(msgspec.json.encode, examples(kind)))
    return Parser(read=partial(tracker_messages.decode, kind=kind), seeds=seeds)


def _document(kind: type[Struct]) -> Parser:
    """A document of the control API."""
    seeds = tuple(map(msgspec.json.encode, examples(kind)))
    return Parser(read=partial(schema.decode, kind=kind), seeds=seeds, refuses=(ValueError,))


def _query(kind: type[Struct]) -> Parser:
    """The query of a URL of the control API."""
    return _text(
        lambda text: parse_query(dict(parse_qsl(text)), kind), *map(urlencode, examples(kind))
    )


def _configuration(runtime: Runtime, path: str, *seeds: str) -> Parser:
    """A file of a container runtime, into which a mirror is put."""
    mirror = Mirror(url="http://127.0.0.1:14302", registries=("docker.io",))
    return Parser(
        read=lambda data: install(MemoryFiles({path: data}), [runtime], mirror, {}),
        seeds=tuple(seed.encode() for seed in seeds),
        is_local=True,
    )


def _cache_header(text: bytes) -> object:
    """With a right CRC too, which a fuzzer would hardly find."""
    return Header.decode(text) or Header.decode(b"%08x %b" % (zlib.crc32(text), text))


def _manifest(body: bytes) -> object:
    headers = {"Content-Type": "application/json"}
    return responses.manifest_response(headers, body, reference="1", source="a registry")


_IMAGE = (
    '{"schemaVersion":2,"config":{"mediaType":"application/vnd.oci.image.config.v1+json",'
    f'"digest":"{_DIGEST}","size":7}},"layers":[{{"mediaType":"application/x","digest":"{_DIGEST}",'
    '"size":9}]}'
)
_INDEX = (
    f'{{"manifests":[{{"digest":"{_DIGEST}","size":7,'
    '"platform":{"os":"linux","architecture":"arm","variant":"v7"}}]}'
)
_HEADERS: Mapping[str, Parser] = {
    "link": _answer_header("Link", '</v2/a/tags/list?last=x&n=2>; rel="next"'),
    "location": _answer_header("Location", "/v2/a/blobs/uploads/1?_state=x"),
    "connection": _text(lambda text: end_to_end({"Connection": text, "A": "b"}), "close, X-Hop"),
    "challenge": _text(
        parse_challenge,
        'Bearer realm="https://a.test/t",service="a",scope="repository:a/b:pull"',
        'Negotiate, NTLM TlRM==, Basic realm="a \\" b"',
    ),
    "content-range": _text(
        lambda text: responses.whole_size(
            RequestedRange(start=5, stop=9), {"Content-Range": text}, source="a", subject="b"
        ),
        "bytes 5-8/9",
    ),
    "range": _text(
        lambda text: resolve_ranges(text, 1000),
        "bytes=0-5, 7-, -9",
        refuses=(Unsatisfiable, TooManyRanges),
    ),
    "retry-after": _text(
        lambda text: parse_retry_after(text, "Mon, 21 Dec 2026 07:59:00 GMT"),
        "120",
        "Mon, 21 Dec 2026 08:00:00 GMT",
    ),
    "redirect": _text(lambda text: next_url([_BASE], text), "https://storage.test/a?sig=%2F"),
    "accept": _text(choose_format, "application/openmetrics-text;version=1.0.0;q=0.5,*/*;q=0.1"),
    "accept-encoding": _text(accepts_gzip, "gzip;q=1.0, identity; q=0.5, *;q=0"),
    "rate-limit": _text(
        lambda text: PullLimits(Metrics().pulls_remaining).record(
            "a", {"RateLimit-Limit": text, "RateLimit-Remaining": text}
        ),
        "100;w=21600",
    ),
    "warning": _text(
        lambda text: responses.registry_warnings([text]), '299 - "it will be switched off"'
    ),
    "host": _text(_guard_host, "localhost:14302", "[::1]:80"),
    "wire-versions": _text(lambda text: versions_in({VERSIONS_HEADER: text}), "1-2"),
    "connect": Parser(
        read=parse_head, seeds=(b"CONNECT a.test:443 HTTP/1.1\r\nHost: a.test\r\nA: b\r\n\r\n",)
    ),
}
_NAMES: Mapping[str, Parser] = {
    "registry": _text(names.parse_registry, "registry.test:5000", "[2001:db8::1]:443"),
    "repository": _text(names.parse_repository_name, "team/app_a/b-c.d__e"),
    "reference": _text(names.parse_reference, "v1.2_3", _DIGEST),
    "digest": _text(parse_digest, _DIGEST),
    "route": _text(
        lambda text: names.parse_route("GET", text, {}, default_registry="docker.io"),
        f"/v2/a/b/blobs/{_DIGEST}",
        "/v2/registry.test__5000/a/manifests/1",
    ),
    "ns": _text(
        lambda text: names.parse_route("GET", "/v2/", {"ns": text}, default_registry="docker.io"),
        "registry.test:5000",
    ),
    "image": _text(
        lambda text: images.parse_image(text, default_registry="docker.io"),
        f"registry.test:5000/a/b:1@{_DIGEST}",
        refuses=(EagleError, ValueError),
    ),
    "nodes": _text(parse_selection, "zone=a", "50%"),
    "log-line": _text(
        lambda text: printable(without_secrets(text)),
        "https://a:b@c.test/?sig=d: Authorization: Bearer abcdefgh",
    ),
    "file": _text(
        lambda text: parse_url({"url": text}, {HEADER: "1"}, ()), "https://a.test:8443/b?sig=%2F"
    ),
}
_DOCUMENTS: Mapping[str, Parser] = {
    "manifest": _json(_manifest, _IMAGE),
    "manifest-blobs": _json(images.manifest_content, _IMAGE),
    "manifest-config": _json(images.image_config, _IMAGE),
    "index": _json(images.index_entries, _INDEX, _IMAGE),
    "config": _json(images.config_platform, '{"os":"linux","architecture":"arm","variant":"v7"}'),
    "token": _json(
        partial(parse_token, source="a token service"), '{"token":"x","expires_in":300}'
    ),
    "refusal": _json(
        lambda body: responses.error_for_status(404, {}, body, source="a", subject="b"),
        '{"errors":[{"code":"DENIED","message":"no"}]}',
    ),
    "distribution": _json(
        webhooks.parse_distribution,
        '{"events":[{"action":"push","target":{"mediaType":'
        f'"application/vnd.oci.image.manifest.v1+json","digest":"{_DIGEST}","repository":"a/b",'
        '"url":"https://a.test/v2/a"},"request":{"host":"a.test"}}]}',
    ),
    "kraken": _json(
        webhooks.parse_kraken,
        '{"Events":[{"Action":"push","Target":{"Repository":"a","Tag":"1","URL":"http://a/b"}}]}',
    ),
    "harbor": _json(
        webhooks.parse_harbor,
        '{"type":"PUSH_ARTIFACT","event_data":{"repository":{"repo_full_name":"a/b"},'
        f'"resources":[{{"digest":"{_DIGEST}","tag":"1","resource_url":"a.test/a/b:1"}}]}}}}',
    ),
    "dragonfly": _json(
        webhooks.parse_dragonfly,
        '{"type":"preheat","args":{"type":"image","url":"https://a.test/v2/a/b/manifests/1",'
        '"headers":{"Authorization":"Basic x"},"scope":"all_peers"}}',
    ),
}
_COMMIT = "c" * 40
_HUB: Mapping[str, Parser] = {
    "model": _text(hub.parse_model, "hf://org/name", "hf://datasets/org/name@refs/pr/1"),
    "hub-route": _text(
        hub.parse_hub_route,
        f"/datasets/org/name/resolve/{_COMMIT}/a/b%20c.bin",
        "/api/models/org/name/tree/refs%2Fpr%2F1/a",
    ),
    "hub-query": _text(
        lambda text: hub_documents.HubQuery.of(DocumentQuery("hub.test", "/base", text, ANONYMOUS)),
        "/api/models/org/name/revision/main?blobs=true",
    ),
    "hub-call": _text(hub.repository_of_write, "/api/models/org/name/commit/main"),
    "hub-file": _text(hub.repository_of_file, f"/base/org/name/resolve/{_COMMIT}/a.bin"),
    "etag": _text(hub_documents.parse_etag, f'W/"{_COMMIT}"'),
    "revision": _json(
        hub_documents.parse_revision, f'{{"sha":"{_COMMIT}","gated":true,"siblings":[{{}}]}}'
    ),
    "tree": _json(
        hub_documents.parse_tree,
        f'[{{"type":"directory","path":"a"}},{{"type":"file","path":"a/b","oid":"{_COMMIT}",'
        f'"size":7,"lfs":{{"oid":"{"5f" * 32}"}},"xetHash":"ab"}}]',
    ),
}
_FILES: Mapping[str, Parser] = {
    "docker-config": _text(
        parse_docker_config,
        '{"auths":{"a.test":{"auth":"YTpi"},"*.b.test":{"identitytoken":"x"}},'
        '"credHelpers":{"c.test":"pass"},"credsStore":"pass"}',
        refuses=(ValueError,),
    ),
    "credential-helper": _text(
        parse_helper_reply, '{"Username":"a","Secret":"b"}', refuses=(ValueError,)
    ),
    "containerd": _configuration(
        Runtime.CONTAINERD,
        containerd.CONFIG,
        'version = 2\nimports = ["a.toml"]\n[plugins."io.containerd.grpc.v1.cri".registry]\n'
        '  config_path = "/etc/containerd/certs.d"\n',
    ),
    "hosts.toml": _configuration(
        Runtime.CONTAINERD,
        f"{containerd.CERTS}/docker.io/hosts.toml",
        'server = "https://a.test"\n[host."https://b.test"]\n  capabilities = ["pull"]\n',
    ),
    "daemon.json": _configuration(
        Runtime.DOCKER, docker.CONFIG, '{"registry-mirrors":["https://a.test"],"debug":true}'
    ),
    "registries.d": _configuration(
        Runtime.PODMAN,
        "/etc/containers/registries.d/a.yaml",
        '{"docker": {"docker.io/a": {"use-sigstore-attachments": true, "lookaside": ""}}}',
    ),
    "policy.json": _configuration(
        Runtime.PODMAN,
        "/etc/containers/policy.json",
        '{"default": [], "transports": {"docker": {"docker.io/a": [{"type": "signedBy"}]}}}',
    ),
    "registries.conf": _configuration(
        Runtime.PODMAN,
        "/etc/containers/registries.conf",
        '[[registry]]\nprefix = "docker.io"\nlocation = "docker.io"\n'
        '[[registry.mirror]]\nlocation = "a.test"\n',
    ),
    "registries.yaml": _configuration(
        Runtime.K3S,
        rancher.config(Runtime.K3S),
        "mirrors:\n  docker.io:\n    endpoint:\n      - https://a.test\n",
    ),
    "cache-header": Parser(
        read=_cache_header,
        seeds=tuple(map(msgspec.json.encode, examples(Header))),
        refuses=(),
    ),
    "piece-hashes": Parser(
        read=partial(PieceHashes, layout_of(_SIZE)), seeds=(b"7" * 64 + bytes(32),), refuses=()
    ),
}
_CONTROL: Mapping[str, Parser] = {
    **{each.body.__name__: _document(each.body) for each in ROUTES if each.body},
    **{each.query.__name__: _query(each.query) for each in ROUTES if each.query},
    "NodeSummary": _document(schema.NodeSummary),
    "Problem": _document(schema.Problem),
}
_TRACKER: Mapping[str, Parser] = {
    **{kind.__name__: _message(kind) for kind in messages_of(tracker_messages)},
    "Holder-list": _message(tuple[Holder, ...]),
    "NodeInfo-list": _message(tuple[NodeInfo, ...]),
    "Summary-list": _message(tuple[Summary, ...]),
    "announce": _text(
        lambda text: parse_announce(text, "127.0.0.1"),
        f"info_hash={'%5f' * 20}&peer_id={'a' * 20}&port=6881&left=0&event=started&ip=192.0.2.1",
    ),
    "scrape": _text(parse_scrape, f"info_hash={'%5f' * 20}"),
}


_WIRE: Mapping[str, Parser] = {
    "arp": Parser(read=parse_arp, seeds=announcements(bytes(6), IPv4Address("192.0.2.1"))),
    "neighbour": Parser(
        read=lambda data: parse_advertisement(data, 255),
        seeds=tuple(each[54:] for each in announcements(bytes(6), IPv6Address("2001:db8::1"))),
    ),
    "gossip": Parser(read=gossip.one_input, seeds=gossip.SEEDS),
    "raft": Parser(read=leases.one_input, seeds=leases.SEEDS),
}


def _mdns(data: bytes) -> object:
    """What a packet of multicast DNS says of a node."""
    info = AsyncServiceInfo(MDNS_SERVICE, _MDNS.name)
    network: Any = SimpleNamespace(cache=DNSCache())
    updates = [RecordUpdate(each, None) for each in DNSIncoming(data).answers()]
    info.async_update_records(network, current_time_millis(), updates)
    return addresses_of(info, cluster_token("default"), "192.0.2.1")


def _mdns_seed() -> bytes:
    packet = DNSOutgoing(0x8400)
    for record in (_MDNS.dns_text(), _MDNS.dns_service(), *_MDNS.dns_addresses()):
        packet.add_answer_at_time(record, 0)
    return packet.packets()[0]


def _call(kind: type[protocol.Call]) -> Parser:
    """A call to a seeder, and the blob that it names."""

    def read(data: bytes) -> object:
        call = json.decode(data, kind)
        with suppress(EagleError):
            return Caller("192.0.2.7").blob(call.blob) if hasattr(call, "blob") else call
        return None

    seeds = tuple(map(msgspec.json.encode, examples(kind)))
    return Parser(read=read, seeds=seeds, refuses=(ValueError,))


def _reply(kind: type[protocol.Reply]) -> Parser:
    """A line of a seeder's response, and the error in it."""

    def read(line: bytes) -> object:
        reply = protocol.decode_reply(line)
        return reply.exception() if isinstance(reply, protocol.Error) else reply

    return Parser(read=read, seeds=tuple(map(msgspec.json.encode, examples(kind))))


def _transfer_request(data: bytes) -> object:
    """A sender reads so many bytes, and judges their numbers by a blob's layout."""
    size = protocol.TransferRequest.LAYOUT.size
    request = protocol.TransferRequest.decode(data[:size].ljust(size, b"\0"))
    return [layout_of(_SIZE).is_span(each) for each in (request.root.span, request.wanted)]


def _stream_request(data: bytes) -> object:
    request = protocol.decode_request(protocol.Frame.STREAM, data)
    assert isinstance(request, protocol.StreamRequest)
    return [layout_of(_SIZE).is_run(ByteRange(*each)) for each in request.runs]


def _record_codec() -> FrameCodec:
    return FrameCodec(RecordCipher(bytes(SECRET_SIZE)), RecordCipher(bytes(SECRET_SIZE)))


def _request_records(data: bytes) -> object:
    """What a sender reads from a connection with records, up to the first incomplete one."""
    codec = _record_codec()
    requests = []
    while len(data) >= (start := codec.request_head_size):
        stop = start + codec.request_body_size(data[:start])
        if len(data) < stop:
            break
        requests.append(codec.decode_request(data[:start], data[start:stop]))
        data = data[stop:]
    return requests


class _Sink(asyncio.Transport):
    """A connection that loses what is written to it."""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        pass

    def abort(self) -> None:
        pass


def _yamux_frames(data: bytes) -> object:
    """What a server makes of a session's bytes: whether it stays open. None if it does not."""

    async def receive() -> bool | None:
        session = yamux.Session(asyncio.Protocol)
        session.connection_made(_Sink())
        session.data_received(data)
        await asyncio.sleep(0)
        return None if session.is_closed else True

    return asyncio.run(receive())


_YAMUX = (
    yamux.HEAD.pack(0, yamux.Type.DATA, yamux.SYN, 1, 3) + b"GET",
    yamux.HEAD.pack(0, yamux.Type.WINDOW_UPDATE, yamux.FIN, 1, 9),
    yamux.HEAD.pack(0, yamux.Type.PING, yamux.SYN, 0, 7),
)
_TRANSFER = protocol.TransferRequest(
    digest=_DIGEST, size=_SIZE, root=protocol.Root(0, _SIZE, bytes(32)), wanted=ByteRange(0, _SIZE)
)
_STREAM = protocol.StreamRequest(digest=_DIGEST, size=_SIZE, origins=("r",), runs=((0, _SIZE),))
_REQUESTS: tuple[protocol.Request, ...] = (_STREAM, _TRANSFER)
_REPLIES = (*protocol.Reply.__subclasses__(), *protocol.Permission.__subclasses__())
_PEER: Mapping[str, Parser] = {
    **{kind.__name__: _call(kind) for kind in protocol.Call.__subclasses__()},
    **{f"reply-{kind.__name__}": _reply(kind) for kind in _REPLIES},
    "transfer-request": Parser(read=_transfer_request, seeds=(_TRANSFER.encode(),), refuses=()),
    "stream-request": Parser(read=_stream_request, seeds=(msgspec.json.encode(_STREAM),)),
    "yamux": Parser(read=_yamux_frames, seeds=(b"".join(_YAMUX),), refuses=()),
    "records": Parser(
        read=_request_records,
        seeds=(b"".join(map(_record_codec().encode_request, _REQUESTS)),),
        refuses=(BadFrame,),
    ),
}


def _bittorrent() -> Mapping[str, Parser]:
    if not HAS_LIBTORRENT:
        return {}
    from eagle_node.bittorrent.metainfo import Metainfo

    read = partial(Metainfo.decode, digest=_DIGEST, size=_SIZE)
    seed = Metainfo(_DIGEST, _SIZE, b"7" * 20 * 13).encode()
    return {"bittorrent_metainfo": Parser(read=read, seeds=(seed,))}


GROUPS: Mapping[str, Mapping[str, Parser]] = {
    "headers": _HEADERS,
    "names": _NAMES,
    "documents": _DOCUMENTS,
    "hub": _HUB,
    "files": _FILES,
    "control": _CONTROL,
    "tracker": _TRACKER,
    "wire": {**_WIRE, "mdns": Parser(read=_mdns, seeds=(_mdns_seed(),))},
    "peer": {**_PEER, **_bittorrent()},
}
"""Parsers by group and name."""
PARSERS = {name: parser for group in GROUPS.values() for name, parser in group.items()}
