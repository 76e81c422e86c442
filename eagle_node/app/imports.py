"""Starts the parts of ``catalog`` that talk to other members, and takes the uploads of imports."""

from __future__ import annotations

from aiohttp import web

from eagle_node.api.access import AccessPolicy
from eagle_node.api.server import ApiError
from eagle_node.app.parts import Parts
from eagle_node.catalog.exchange import Exchange
from eagle_node.catalog.replicas import Replicas
from eagle_node.catalog.service import ImportService
from eagle_node.common.http_server import HttpProtocol, json_response
from eagle_node.common.tasks import TaskSet
from eagle_node.common.wire import FIRST
from eagle_node.hub.names import hubs_of
from eagle_node.security.cluster_key import KeyRing
from eagle_node.security.removal import key_ids
from eagle_node.security.trust import GET_A_KEY


async def start_imports(parts: Parts) -> ImportService | None:
    """None unless the node `has_catalog`."""
    cluster = parts.own.cluster
    if cluster is None or parts.key_file is None:
        return None
    catalog = parts.catalog
    exchange = Exchange(catalog, parts.replica_finder.members)
    replicas = Replicas(catalog, parts.replica_finder, exchange, parts.manager)
    parts.stack.push_async_callback(catalog.retry_save)
    tasks = await parts.open(TaskSet())

    def record_keys(keys: KeyRing) -> None:
        tasks.spawn(catalog.use_keys(key_ids(keys)), name="catalog keys")

    def outdated_nodes() -> list[str]:
        outdated = [each for each in cluster.members().values() if each.meta.wire_versions == FIRST]
        return sorted(each.meta.name or each.address.host for each in outdated)

    parts.key_file.on_change.append(record_keys)
    catalog.on_change.append(parts.models.forget)
    cluster.on_member.append(lambda _: exchange.wake())
    cluster.on_member.append(lambda _: replicas.wake())
    parts.work["catalog"] = exchange.run
    parts.work["replicas"] = lambda: replicas.run(has_joined=lambda: cluster.has_joined)
    return ImportService(
        catalog=catalog,
        exchange=exchange,
        replicas=replicas,
        cache=parts.cache,
        manifests=parts.manifests,
        own=parts.own,
        endpoints=parts.registry.endpoints,
        hubs=hubs_of(parts.config),
        default_registry=parts.config.default_registry,
        outdated_nodes=outdated_nodes,
    )


def required(parts: Parts, service: ImportService | None) -> ImportService:
    """``service``. Raises `ApiError` with the reason if the node has none."""
    if service is not None:
        return service
    if parts.key_file is None:
        raise ApiError(f"imports need a cluster key; {GET_A_KEY}", status=409)
    why = "imports need a member of the cluster, and this node was removed, or has only fixed roles"
    raise ApiError(f"{why}; use a member with --role auto", status=409)


async def take_upload(
    parts: Parts, service: ImportService | None, policy: AccessPolicy, request: web.Request
) -> web.Response:
    """Answer a PUT to `UPLOAD_PATH`, whose caller may steer the node.

    That right is not enough: an import decides what all hosts run, and can open any cached blob.
    """
    if not policy.is_operator(request):
        remedy = "run this as root on the node's host without --api, or give the API's token"
        raise ApiError(f"this caller may not import; {remedy}", status=403)
    assert isinstance(request.protocol, HttpProtocol)
    request.protocol.stream_body(request)
    imported = await required(parts, service).upload(request.content)
    return json_response(imported)
