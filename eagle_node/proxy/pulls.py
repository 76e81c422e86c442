"""One log line and one event for each image or model that a client pulls through this node.

A pull consists of many requests: manifests by tag and by digest, then the missing blobs. Requests
are grouped by client and by the digests in the manifests. A pull ends when all of its blobs were
sent, or when the client has been idle for some seconds.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache

import msgspec
from aiohttp import hdrs, web
from msgspec import Struct, field

from eagle_node.api.schema import ImagePull, ServedFrom
from eagle_node.common.check_image import CHECK_AGENT
from eagle_node.common.errors import Denied, DigestMismatch, EagleError, Finding, warning
from eagle_node.common.metrics import Metrics, Source
from eagle_node.common.tasks import monotonic
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest
from eagle_node.registry.health import PullFailure, pull_remedy
from eagle_node.registry.images import ManifestContent
from eagle_node.registry.names import REFERRERS_TAG, BlobRef, ImageReference, Repository

log = logging.getLogger(__name__)

IDLE_S = 5.0
"""A pull ends after this time without a request: the client already has the other blobs."""
_RETRY_FACTOR = 4
"""Multiplies the idle time after a failed blob: docker retries after 5, 10 and 15 s."""
_MAX_PULLS = 256
"""Pulls that are tracked at a time. Beyond that, the oldest is reported early."""
_MAX_REQUESTED = 1024
_MAX_AGENT_LENGTH = 64
_NO_LIBRARY = "unknown/None; "
"""What huggingface_hub puts before its own name, unless another library has called it."""
CLIENT_GONE = PullFailure("the connection was closed")
NODE_STOPPED = PullFailure("this node was stopped")


class Pull(Struct, eq=False):
    """The requests of one client for one image. Only this module changes it."""

    image: str
    repository: Repository
    client: tuple[str, str]
    """IP address, and the first product of its ``User-Agent``."""
    started_at: float = field(default_factory=monotonic)
    last: float = field(default_factory=monotonic)
    """When the last response ended."""
    known: set[str] = set()
    """Tag, manifests and blobs that belong to it."""
    wrong_blobs: set[str] = set()
    """The blobs of which the client has got wrong bytes. A range does not repair those."""
    missing: dict[Digest, int] = {}
    """Bytes not yet sent, for each blob of its manifests."""
    errors: dict[str, PullFailure] = {}
    """The error of each tag or digest. A successful retry removes it, unless the node stops."""
    sent: dict[Source, int] = field(default_factory=lambda: {"cache": 0, "peers": 0, "registry": 0})
    requested: set[Digest] = set()
    """The blobs that the client has asked for."""
    responses: list[ResponseProgress] = []
    """Those that run."""
    ended: ImagePull | None = None
    manifests: int = 0
    """Number of responses with a manifest body."""
    blobs: int = 0
    """Number of responses with blob data."""
    is_resolved: bool = False
    """Whether a request for a manifest has succeeded, even if it was only a HEAD."""
    is_model: bool = False
    timer: asyncio.TimerHandle | None = None


class ResponseProgress(Struct, eq=False):
    """Counts the bytes of one response of a pull."""

    metrics: Metrics
    pull: Pull
    digest: Digest | None = None
    """Of the blob that it sends."""
    fetched_from: Source | None = None
    """The source of a file that is cached only because this client has needed its digest."""
    started_at: float = field(default_factory=monotonic)
    is_writing: Callable[[], bool] = bool
    """Whether it waits for the client to take bytes."""
    has_first_byte: bool = False
    """Whether bytes have been ready. The first attempt to send them may send none."""
    size: int = 0
    """Bytes of the body that were sent."""
    error: PullFailure | None = None
    """Why the response is incomplete; None if it is complete."""

    def fail(self, error: EagleError) -> None:
        """The response has ended with ``error``."""
        remedy = pull_remedy(error, login_remedy="give its client a login for it")
        self.error = PullFailure(str(error), remedy)
        if isinstance(error, DigestMismatch) and self.size and self.digest is not None:
            self.pull.wrong_blobs.add(self.digest)

    def note_blob(self, digest: Digest) -> None:
        """The response is for this blob."""
        self.digest = digest
        if len(self.pull.requested) < _MAX_REQUESTED:
            self.pull.requested.add(digest)

    def note_ready(self) -> None:
        """The next bytes of a blob are ready for the client."""
        if not self.has_first_byte:
            self.has_first_byte = True
            self.metrics.first_byte_seconds.observe(monotonic() - self.started_at)

    def served(self, source: Source, count: int) -> None:
        """``count`` bytes of the body were sent, which came from ``source``."""
        if source == "cache" and self.fetched_from is not None:
            source = self.fetched_from
        self.metrics.served(source, count)
        self.size += count
        self.pull.sent[source] += count

    def forwarded(self, response: web.StreamResponse) -> web.StreamResponse:
        """Count the registry's own ``response``, which the metrics have already counted."""
        self.size += response.body_length
        self.pull.sent["registry"] += response.body_length
        return response

    def add_manifest(self, digest: Digest | None, content: ManifestContent) -> None:
        """Add a manifest and its descriptors to the pull. ``content`` is empty for a HEAD."""
        pull = self.pull
        pull.is_resolved = True
        pull.known.update(content.manifests, [digest] if digest else [])
        for blob in content.blobs:
            if blob.digest not in pull.known:
                pull.known.add(blob.digest)
                pull.missing[blob.digest] = blob.size


class Pulls:
    """Tracks the pulls of all clients, and calls ``on_pull`` for each one that ends."""

    def __init__(
        self, metrics: Metrics, on_pull: Callable[[ImagePull], None], *, idle_s: float = IDLE_S
    ) -> None:
        self._metrics = metrics
        self._on_pull = on_pull
        self._idle_s = idle_s
        self.on_begin: list[Callable[[Pull], None]] = []
        """Called with each pull at its first request."""
        self.on_available: list[Callable[[str], None]] = []
        """Called with the name of an image that was pushed, or resolved without a later error."""
        self.on_failed: list[Callable[[str, PullFailure], None]] = []
        """Called with the name of an image whose pull has failed, if that has a remedy."""
        self.on_not_shared: list[Callable[[Finding], None]] = []
        self._pulls: list[Pull] = []
        """Oldest first."""
        self._abort_reason = CLIENT_GONE
        """The reason that is reported for an aborted response."""

    @property
    def is_idle(self) -> bool:
        """Whether no pull runs, or pauses between two requests."""
        return not self._pulls

    def stop(self) -> None:
        """Report responses that are aborted from now on as caused by the shutdown."""
        self._abort_reason = NODE_STOPPED

    def close(self) -> None:
        """End all pulls. Those with active requests have failed."""
        for pull in list(self._pulls):
            self._end(pull, NODE_STOPPED if pull.responses else None)

    def pushed(self, image: ImageReference) -> None:
        """A push asks for its manifest first. That 404 was no failure of a pull."""
        for pull in self._pulls:
            if pull.repository == image.repository:
                pull.errors.pop(image.reference, None)
        self._note_available(str(image))

    def not_shared(self, name: str, why: str, remedy: str) -> None:
        """A client has to download an image or a model from the origin itself."""
        problem = warning(f"image {name}", f"{name} is not shared: {why}", remedy)
        for listener in self.on_not_shared:
            listener(problem)

    def _note_available(self, image: str) -> None:
        for listener in self.on_available:
            listener(image)

    @contextmanager
    def manifest(
        self, request: web.BaseRequest, image: ImageReference
    ) -> Iterator[ResponseProgress]:
        """Track a manifest request for the duration of the block."""
        client = _client(request)
        repository = image.repository
        reference = image.reference
        if is_check(request):
            yield ResponseProgress(self._metrics, Pull("", repository, client))
            return
        pull = self._find(client, repository, reference)
        if pull is not None and pull.image == str(image) and _has_given_up(pull):
            self._end(pull)
            pull = None
        pull = pull or self._begin(client, str(image), repository)
        pull.known.add(reference)
        with self._track(pull, reference, request) as progress:
            yield progress
            if progress.size > 0:
                pull.manifests += 1

    @contextmanager
    def blob(
        self, request: web.BaseRequest, blob: BlobRef, *, is_whole: bool = True
    ) -> Iterator[ResponseProgress]:
        """Track a request for a blob, or for ranges of it, for the duration of the block."""
        client = _client(request)
        if blob.url_path:  # a file by URL belongs to no image, and is not reported
            yield ResponseProgress(self._metrics, Pull("", blob.repository, client))
            return
        pull = (
            self._find(client, blob.repository, blob.digest)
            or self._find(client, blob.repository)
            or self._begin(client, str(blob), blob.repository)
        )
        with self._track(pull, blob.digest, request) as progress:
            progress.note_blob(blob.digest)
            if is_whole:
                pull.wrong_blobs.discard(blob.digest)
            yield progress
            if progress.size > 0:
                pull.blobs += 1
            left = pull.missing.pop(blob.digest, 0) - progress.size
            if left > 0:
                pull.missing[blob.digest] = left

    @contextmanager
    def model(self, request: web.BaseRequest, name: str) -> Iterator[ResponseProgress]:
        """Track a request for a file of a model. Nothing tells which files will follow."""
        client = _client(request)
        repository = Repository("", name)
        pull = self._find(client, repository) or self._begin(client, name, repository)
        pull.is_model = True
        with self._track(pull, request.path, request) as progress:
            yield progress

    def _find(
        self, client: tuple[str, str], repository: Repository, reference: str | None = None
    ) -> Pull | None:
        """The client's latest pull from a repository that ``reference`` belongs to."""
        for pull in reversed(self._pulls):
            matches = pull.client == client and pull.repository == repository
            if matches and (reference is None or reference in pull.known):
                return pull
        return None

    def _begin(self, client: tuple[str, str], name: str, repository: Repository) -> Pull:
        if len(self._pulls) >= _MAX_PULLS:
            self._end(self._pulls[0])
        pull = Pull(name, repository, client)
        self._pulls.append(pull)
        for listener in self.on_begin:
            listener(pull)
        return pull

    @contextmanager
    def _track(
        self, pull: Pull, reference: str, request: web.BaseRequest
    ) -> Iterator[ResponseProgress]:
        progress = ResponseProgress(self._metrics, pull)
        pull.responses.append(progress)
        try:
            yield progress
        except EagleError as error:
            if not (_is_challenge(error, request) or _is_unsigned(error, reference)):
                progress.fail(error)
            raise
        except (ConnectionError, TimeoutError, asyncio.CancelledError):
            progress.error = self._abort_reason
            raise
        finally:
            pull.responses.remove(progress)
            pull.last = monotonic()
            if progress.error:
                pull.errors[reference] = progress.error
            elif pull.errors.get(reference) != NODE_STOPPED and reference not in pull.wrong_blobs:
                pull.errors.pop(reference, None)
            self._request_ended(pull)

    def _request_ended(self, pull: Pull) -> None:
        if pull.responses or pull not in self._pulls:
            return
        if pull.blobs and pull.manifests and not (pull.missing or pull.errors):
            self._end(pull)
        elif pull.timer is None:
            self._start_timer(pull, self._idle_s)

    def _start_timer(self, pull: Pull, wait_s: float) -> None:
        pull.timer = asyncio.get_running_loop().call_later(wait_s, self._end_if_idle, pull)

    def _end_if_idle(self, pull: Pull) -> None:
        """End the pull if it has been idle for long enough. Each pull has one timer."""
        pull.timer = None
        if pull.responses:
            return
        idle_s = self._idle_s * (_RETRY_FACTOR if pull.manifests and pull.errors else 1)
        left_s = pull.last + idle_s - monotonic()
        if left_s > 0:
            self._start_timer(pull, min(left_s, self._idle_s))
        else:
            self._end(pull)

    def _end(self, pull: Pull, abort_reason: PullFailure | None = None) -> None:
        self._pulls.remove(pull)
        if pull.timer is not None:
            pull.timer.cancel()
        host, agent = pull.client
        failure = next(iter(pull.errors.values()), abort_reason)
        ended = ImagePull(
            image=pull.image,
            client=host,
            agent=agent,
            seconds=round(pull.last - pull.started_at, 3),
            served_from=ServedFrom(**pull.sent),
            error=failure.text if failure else "",
        )
        pull.ended = ended
        if pull.is_resolved and not ended.error:
            self._note_available(pull.image)
        if failure and failure.remedy:
            for listener in self.on_failed:
                listener(pull.image, failure)
        if pull.manifests or pull.is_model or failure not in (None, CLIENT_GONE):
            extra = {"pull": msgspec.to_builtins(ended), "has_event": True}
            log.info("%s", pull_summary(ended), extra=extra)
            self._on_pull(ended)
        elif pull.blobs:  # blobs without a manifest: lazy pulling would flood the log
            log.debug("blobs only: %s", pull_summary(ended))


def pull_summary(pull: ImagePull) -> str:
    """The log line of a pull."""
    client = f"{pull.client} ({pull.agent})" if pull.agent else pull.client
    sent = pull.served_from
    amount = f"{format_size(sent.total)} in {pull.seconds:.1f} s: {sent}"
    if not pull.error:
        return f"pulled {pull.image} for {client}: {amount}"
    failed = f"pull failed: {pull.image} for {client}: {pull.error}"
    return f"{failed}; {amount}" if sent.total else failed


def _has_given_up(pull: Pull) -> bool:
    """Whether a blob has failed, and no request runs. To ask for its image again is a new pull."""
    return not pull.responses and not pull.requested.isdisjoint(pull.errors)


def _is_challenge(error: EagleError, request: web.BaseRequest) -> bool:
    """Whether a registry asks for a login. Each pull of a private image begins with that."""
    is_anonymous = hdrs.AUTHORIZATION not in request.headers
    is_of_registry = request.path.startswith("/v2/")
    return isinstance(error, Denied) and error.status == 401 and is_anonymous and is_of_registry


def _is_unsigned(error: EagleError, reference: str) -> bool:
    """Whether a client has looked for an image's signatures or referrers, and there are none."""
    is_absent = isinstance(error, Denied) and error.status == 404
    return is_absent and REFERRERS_TAG.fullmatch(reference) is not None


def is_check(request: web.BaseRequest) -> bool:
    """Whether ``doctor`` or ``mirror check`` has sent it. That is no pull."""
    return _client(request)[1] == CHECK_AGENT


def _client(request: web.BaseRequest) -> tuple[str, str]:
    return request.remote or "", _first_product(request.headers.get(hdrs.USER_AGENT, ""))


@lru_cache(maxsize=256)
def _first_product(user_agent: str) -> str:
    product = user_agent.removeprefix(_NO_LIBRARY).partition(" ")[0].rstrip(";")
    return "".join(each for each in product if each.isprintable())[:_MAX_AGENT_LENGTH]
