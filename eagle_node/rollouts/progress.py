"""How far this node is with each image, and what holds it up. It makes the node's report."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from itertools import count

from msgspec import Struct

from eagle_node.api.rollouts import MAX_TEXT, Bottleneck, Cause
from eagle_node.cache.cache import BlobCache
from eagle_node.common.metrics import total
from eagle_node.common.text import without_secrets
from eagle_node.common.values import Digest, short_digest
from eagle_node.download.download import Download
from eagle_node.proxy.pulls import IDLE_S
from eagle_node.rollouts.explain import RecentPulls
from eagle_node.rollouts.messages import (
    MAX_ROWS,
    MAX_WAITS,
    ImageReport,
    NodeReport,
    OriginReport,
    SenderReport,
    UploadReport,
)
from eagle_node.rollouts.waits import Observer, Timeline, foremost, ranked
from eagle_node.tracker.messages import NodeInfo

WINDOW_S = 4.0
"""Rates and waits are those of so many seconds. Segments arrive in bursts."""
_UNSENT_S = 120.0
"""What has ended is reported for so long, until a tracker takes it."""


class Subject(Struct, frozen=True, kw_only=True):
    """What a roll-out is about: an image or a model."""

    digest: str
    name: str
    sizes: Mapping[Digest, int]
    """Of its blobs."""
    configs: frozenset[Digest] = frozenset()
    """These begin a roll-out only if they fail: a lazy pull, or ``skopeo inspect``, reads no other
    blob whole."""


class _Rate:
    """Bytes/s of a counter over the last `WINDOW_S` seconds."""

    def __init__(self, now: float, value: int = 0) -> None:
        self._samples = deque([(now, value)])

    def add(self, now: float, value: int) -> None:
        sampled_at, before = self._samples[-1]
        if now - sampled_at > WINDOW_S:  # an idle node takes no samples
            self._samples.append((now - WINDOW_S, before))
        self._samples.append((now, value))
        while now - self._samples[1][0] >= WINDOW_S:
            self._samples.popleft()

    def __int__(self) -> int:
        began, first = self._samples[0]
        ended, last = self._samples[-1]
        return int(max(0, last - first) / (ended - began)) if ended > began else 0


class _RecentWaits:
    """The waits of the last `WINDOW_S` seconds."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, Bottleneck]] = deque()

    def add(self, now: float, wait: Bottleneck | None) -> None:
        if wait is not None:
            self._samples.append((now, wait))
        while self._samples and now - self._samples[0][0] > WINDOW_S:
            self._samples.popleft()

    def ranked(self) -> list[Bottleneck]:
        return ranked(Counter(wait for _, wait in self._samples))


class _Blob:
    """One download, until its end is reported."""

    def __init__(self, download: Download, number: int) -> None:
        self.download: Download | None = download
        """None once it has ended: it holds a file."""
        self.digest = download.digest
        self.trace = download.trace
        self.number = number
        self.size = 0
        self.have_bytes = 0
        self.received = 0
        self.error = ""
        self.origin_rate = _Rate(download.trace.started_at)
        self.ended_at: float | None = None
        self.has_image = False

    @property
    def is_unassigned(self) -> bool:
        """Whether all of it has come from a node or the origin, and it is in no image."""
        is_whole = self.ended_at is not None and self.have_bytes == self.size
        has_source = self.trace.parent is not None or self.trace.origin is not None
        return is_whole and has_source and not self.has_image

    def begins_rollout(self, subject: Subject) -> bool:
        """A blob that no source has described needs a manifest: a client may ask for any digest."""
        if self.error:
            return bool(self.size or subject.sizes)
        return self.digest not in subject.configs

    def sample(self, download: Download, now: float) -> None:
        if download.file is not None:
            self.size = download.file.size
            self.have_bytes = download.file.window.seen().total
            self.received = download.file.received
        self.origin_rate.add(now, self.trace.origin_bytes)
        finished = download.finished
        if finished.done() and not finished.cancelled() and finished.exception():
            self.error = str(finished.exception())
        is_whole = download.file is not None and download.file.is_verified
        if finished.done() or (is_whole and not self.trace.uses_origin):
            self.download = None
            self.ended_at = now


class _Image:
    """An image that this node wants, from its first download to its end."""

    def __init__(self, subject: Subject, started_at: float, pulls: RecentPulls) -> None:
        self.subject = subject
        self.timeline = Timeline(started_at)
        self.blobs: dict[Digest, _Blob] = {}
        """The latest download of each."""
        self.unreported = {short_digest(each) for each in subject.configs}
        """Short digests of the blobs that no report has named. One names at most `MAX_ROWS`.

        The download of a config may be reported, and forgotten, before the first layer begins.
        """
        self.ended_at: float | None = None
        self._pulls = pulls
        self._is_aborted = False
        self._first_error = ""
        self._cached: dict[Digest, int] = {}
        self._rate = _Rate(started_at)
        self._waits = _RecentWaits()

    def add(self, blob: _Blob, subject: Subject) -> None:
        """A blob of it is downloaded. ``subject`` is its latest state: a model grows by files."""
        self.subject = subject
        self._first_error = self._first_error or blob.error
        self.blobs[blob.digest] = blob
        self.unreported.add(short_digest(blob.digest))

    def count_cached(self, cache: BlobCache) -> None:
        """Note which of its blobs need no download. A data set has thousands to look up."""
        sizes = self.subject.sizes
        self._cached = {digest: size for digest, size in sizes.items() if digest in cache}

    def sample(self, now: float, wait: Bottleneck | None, idle: Bottleneck) -> None:
        """It ends when it is complete, or after a pause: its client has the other blobs."""
        self._rate.add(now, self._received)
        self._waits.add(now, wait or idle)
        if wait is not None:
            self.timeline.extend(now, wait)
            return
        last = max(each.ended_at or now for each in self.blobs.values())
        if now - last >= IDLE_S or (self._have_bytes >= self._size and not self._error):
            self.ended_at = last
            self._is_aborted = self._pulls.is_aborted(self.blobs.keys(), self.timeline.started_at)

    def report(self, now: float, *, has_texts: bool, has_zone: bool) -> ImageReport:
        seconds = max(0.001, (self.ended_at or now) - self.timeline.started_at)
        is_running = self.ended_at is None
        error = "" if is_running else self._error
        waits = self._waits.ranked() if is_running else ranked(self.timeline.totals())
        largest = max(self.blobs.values(), key=lambda each: each.size).trace.parent
        latest = sorted(self.blobs.values(), key=lambda each: -(each.ended_at or now))
        named = dict.fromkeys([*self.unreported, *(short_digest(each.digest) for each in latest)])
        return ImageReport(
            digest=self.subject.digest,
            image=self.subject.name[:MAX_TEXT] if has_texts else "",
            blobs=tuple(named)[:MAX_ROWS],
            size=self._size,
            have_bytes=self._have_bytes if is_running or error else self._size,
            rate=int(self._rate) if is_running else int(self._received / seconds),
            seconds=round(seconds, 2),
            ended_s=None if self.ended_at is None else round(now - self.ended_at, 2),
            has_failed=bool(error),
            error=without_secrets(error)[:MAX_TEXT] if has_texts else "",
            parent=largest.node_id if largest else "",
            wait=next(iter(waits), None),
            senders=self._senders() if has_zone else (),
        )

    def _senders(self) -> tuple[SenderReport, ...]:
        sent = Counter[str]()
        for trace in (each.trace for each in self.blobs.values()):
            for peer, use in trace.peers().items():
                sent[peer.node_id] += use.bytes
        return tuple(SenderReport(node=node, bytes=n) for node, n in sent.most_common(MAX_ROWS))

    @property
    def _size(self) -> int:
        return sum(self.subject.sizes.values()) or sum(each.size for each in self.blobs.values())

    @property
    def _have_bytes(self) -> int:
        have = {digest: each.have_bytes for digest, each in self.blobs.items()}
        return sum({**self._cached, **have}.values())

    @property
    def _received(self) -> int:
        return sum(each.received for each in self.blobs.values())

    @property
    def _error(self) -> str:
        blobs = self.blobs.values()
        if errors := [each.error for each in blobs if each.error]:
            return errors[0]
        if self._have_bytes >= self._size:
            return ""
        if self.blobs.keys() <= self.subject.configs:  # no layer was read after it
            return self._first_error
        if any(each.trace.is_preheat_cancelled for each in blobs):
            return "its preheat was cancelled, or has failed"
        return "its client has aborted the pull" if self._is_aborted else ""


class Progress:
    """Follows this node's downloads and uploads. ``subject_of`` knows the image of a blob."""

    def __init__(
        self,
        observer: Observer,
        pulls: RecentPulls,
        subject_of: Callable[[Digest], Subject],
        now: float,
    ) -> None:
        self._observer = observer
        self._pulls = pulls
        self._subject_of = subject_of
        self._numbers = count()
        self._blobs: list[_Blob] = []
        self._images: list[_Image] = []
        self._waits = _RecentWaits()
        self._uploads: deque[tuple[float, str, Cause]] = deque()
        """Time, child and cause of the recent samples."""
        self._received = 0
        self._rate = _Rate(now)
        self._upload_rate = _Rate(now)

    @property
    def is_moving(self) -> bool:
        """Whether there is something to sample."""
        is_downloading = any(each.ended_at is None for each in self._blobs)
        has_image = any(each.ended_at is None for each in self._images)
        return is_downloading or has_image or bool(self._observer.traffic.uploads)

    @property
    def has_news(self) -> bool:
        """Whether there is something to report. Ranges from peers are not: they have no end."""
        return bool(self._images or self._uploads) or any(b.trace.origin for b in self._blobs)

    @property
    def has_backlog(self) -> bool:
        """Whether rows that are sent only once would fill a list of the next report."""
        ended = [each for each in self._from_origin() if each.ended_at is not None]
        unreported = (each.unreported for each in self._images[:MAX_ROWS])
        return any(len(rows) >= MAX_ROWS for rows in (ended, *unreported))

    def timelines(self) -> list[Timeline]:
        """Those of the images."""
        return [each.timeline for each in self._images]

    def follow(self, download: Download) -> None:
        """A download has started."""
        self._blobs.append(_Blob(download, next(self._numbers)))

    def sample(self, now: float) -> dict[str, Bottleneck]:
        """Look at all that moves. Returns what each download waits for, the largest first."""
        waits: dict[str, Bottleneck] = {}
        grown: set[_Image] = set()
        for blob in sorted(self._blobs, key=lambda each: -each.size):
            if (download := blob.download) is not None:
                self._received -= blob.received
                blob.sample(download, now)
                self._received += blob.received
                if blob.ended_at is None:
                    waits[blob.digest] = self._observer.of_download(download)
                if blob.trace.is_for_this_host and not blob.has_image:
                    subject = self._subject_of(blob.digest)
                    if blob.begins_rollout(subject) or self._running_image(subject):
                        grown.add(self._add_to_image(blob, subject))
        for image in grown:
            image.count_cached(self._observer.cache)
        self._add_small_blobs()
        self._waits.add(now, foremost(waits.values()))
        self._rate.add(now, self._received)
        idle = self._observer.here(Cause.CLIENT)
        for image in self._images:
            if image.ended_at is None:
                image.sample(now, foremost(w for d, w in waits.items() if d in image.blobs), idle)
        self._sample_uploads(now)
        self._forget(now)
        return waits

    def report(self, node: NodeInfo, now: float, *, has_texts: bool) -> NodeReport:
        """The report of ``node``. It names images and errors only if it ``has_texts``."""
        observer = self._observer
        return NodeReport(
            node_id=node.node_id,
            name=observer.name,
            zone=node.zone,
            is_seeder=node.seeder,
            rate=int(self._rate),
            upload_rate=int(self._upload_rate),
            upload_limit=observer.traffic.limits.upload,
            waits=tuple(self._waits.ranked()[:MAX_WAITS]),
            images=tuple(
                each.report(now, has_texts=has_texts, has_zone=bool(node.zone))
                for each in self._images[:MAX_ROWS]
            ),
            origins=tuple(_origin_report(each, now) for each in self._from_origin()),
            uploads=tuple(_upload_reports(self._uploads))[:MAX_ROWS],
        )

    def reported(self, report: NodeReport, made_at: float) -> None:
        """A tracker has taken ``report``. What had ended and was all in it is not sent again."""
        for row in report.images:
            for image in self._images_of(row.digest):
                image.unreported.difference_update(row.blobs)
        sent = {each.digest for each in report.images if each.ended_s is not None}
        numbers = {each.number for each in report.origins}
        self._images = [
            each
            for each in self._images
            if each.unreported
            or not (_has_ended(each.ended_at, made_at) and each.subject.digest in sent)
        ]
        self._blobs = [
            each
            for each in self._blobs
            if not (_has_ended(each.ended_at, made_at) and each.number in numbers)
        ]

    def _from_origin(self) -> list[_Blob]:
        """Those for the next report. Ended ones come first, because they are sent only once."""
        blobs = (each for each in self._blobs if each.trace.origin)
        return sorted(blobs, key=lambda each: each.ended_at is None)[:MAX_ROWS]

    def _images_of(self, digest: str) -> list[_Image]:
        return [each for each in self._images if each.subject.digest == digest]

    def _running_image(self, subject: Subject) -> _Image | None:
        known = self._images_of(subject.digest)
        return next((each for each in known if each.ended_at is None), None)

    def _add_to_image(self, blob: _Blob, subject: Subject) -> _Image:
        image = self._running_image(subject)
        if image is None:
            image = _Image(subject, blob.trace.started_at, self._pulls)
            # If an ended one stayed, each report would add its borders again.
            for ended in self._images_of(subject.digest):
                image.unreported |= ended.unreported
                ended.unreported.clear()
            self._images.append(image)
        image.add(blob, subject)
        blob.has_image = True
        return image

    def _add_small_blobs(self) -> None:
        """Ended configs, and blobs that no client has waited for, count in a running roll-out."""
        for image in (each for each in self._images if each.ended_at is None):
            for blob in self._blobs:
                if blob.is_unassigned and blob.digest in image.subject.sizes:
                    image.blobs.setdefault(blob.digest, blob)
                    image.unreported.add(short_digest(blob.digest))
                    blob.has_image = True

    def _sample_uploads(self, now: float) -> None:
        traffic = self._observer.traffic
        self._upload_rate.add(now, total(traffic.metrics.peer_upload_bytes))
        for upload in traffic.uploads:
            self._uploads.append((now, upload.child, self._observer.of_upload(upload)))
        while self._uploads and now - self._uploads[0][0] > WINDOW_S:
            self._uploads.popleft()

    def _forget(self, now: float) -> None:
        """Drop what has ended long ago, and the ended downloads that no report needs."""
        before = now - _UNSENT_S
        self._images = [each for each in self._images if not _has_ended(each.ended_at, before)]
        self._blobs = [
            each
            for each in self._blobs
            if each.ended_at is None
            or (each.trace.origin and each.ended_at > before)
            or (each.is_unassigned and each.ended_at > now - WINDOW_S)
        ]


def _has_ended(ended_at: float | None, by: float) -> bool:
    return ended_at is not None and ended_at <= by


def _origin_report(blob: _Blob, now: float) -> OriginReport:
    return OriginReport(
        blob=short_digest(blob.digest),
        number=blob.number,
        size=blob.size,
        bytes=blob.trace.origin_bytes,
        rate=int(blob.origin_rate) if blob.ended_at is None else 0,
        age_s=round(max(0.0, now - blob.trace.started_at), 2),
    )


def _upload_reports(samples: Iterable[tuple[float, str, Cause]]) -> list[UploadReport]:
    """The most frequent cause for each child. It is starved only while all its uploads are."""
    moments: defaultdict[tuple[float, str], set[Cause]] = defaultdict(set)
    for at, child, cause in samples:
        moments[at, child].add(cause)
    counts: defaultdict[str, Counter[Cause]] = defaultdict(Counter)
    for (_, child), causes in moments.items():
        counts[child].update(causes - {Cause.PEER} or causes)
    return [UploadReport(child=child, cause=n.most_common(1)[0][0]) for child, n in counts.items()]
