"""Keeps the recent pulls of this node, and says where the time of each went."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence, Set
from itertools import count

from msgspec.structs import replace

from eagle_node.api.rollouts import (
    Bottleneck,
    Cause,
    PullExplanation,
    PullSource,
    PullWait,
    SourceChange,
)
from eagle_node.api.schema import ServedFrom
from eagle_node.common.text import format_size, without_secrets
from eagle_node.common.values import Digest
from eagle_node.download.download import Download
from eagle_node.download.trace import SourceUse, Trace
from eagle_node.proxy.pulls import CLIENT_GONE, Pull
from eagle_node.registry.names import BlobRef
from eagle_node.rollouts.waits import ORIGIN, Observer, Timeline

MAX_PULLS = 50
_MAX_TRACES = 256
"""Downloads of one pull that are kept."""
_MAX_CHANGES = 32
_MIN_EXPLAINED_S = 0.5
"""A shorter pull has too few samples for a conclusion."""
_SECOND_SHARE = 0.25
"""The conclusion also names the second longest wait from this share on."""
NameOf = Callable[[str], str]
"""The name of a node by its id; empty if it is not known."""


class _Record:
    """One pull, and the downloads that it has waited for."""

    def __init__(self, number: int, pull: Pull) -> None:
        self.number = number
        self.pull = pull
        self.timeline = Timeline(pull.started_at)
        self.traces: dict[Trace, BlobRef] = {}
        """With the blob of each."""
        self.wait = Bottleneck(cause=Cause.PERMISSION)
        """That of the latest sample."""


class RecentPulls:
    """The timelines of the latest `MAX_PULLS` pulls."""

    def __init__(self, observer: Observer, name_of: NameOf) -> None:
        self._observer = observer
        self._name_of = name_of
        self._numbers = count(1)
        self._records: deque[_Record] = deque(maxlen=MAX_PULLS)

    @property
    def is_moving(self) -> bool:
        """Whether a pull runs."""
        return any(each.pull.ended is None for each in self._records)

    def timelines(self, since: float) -> list[Timeline]:
        """Those of the pulls that have run since that time."""
        return [r.timeline for r in self._records if r.pull.responses or r.pull.last >= since]

    def follow(self, pull: Pull) -> None:
        """A pull has begun."""
        self._records.append(_Record(next(self._numbers), pull))

    def note_download(self, download: Download) -> None:
        """Add a download to the running pulls that have asked for its blob."""
        for record in self._records:
            is_wanted = record.pull.ended is None and download.digest in record.pull.requested
            if is_wanted and len(record.traces) < _MAX_TRACES:
                record.traces[download.trace] = download.first.blob

    def sample(self, now: float, downloads: Mapping[str, Bottleneck]) -> None:
        """Extend the timelines. A pause counts for the client only if a request follows it."""
        for record in list(self._records):
            pull = record.pull
            if pull.ended is not None and not _is_notable(pull):
                self._records.remove(record)
            timeline = record.timeline
            if pull.responses:
                if record.wait.cause == Cause.CLIENT:
                    timeline.extend(min(each.started_at for each in pull.responses), record.wait)
                record.wait = self._observer.of_pull(pull, downloads)
                timeline.extend(now, record.wait)
            else:
                timeline.extend(pull.last, record.wait)
                record.wait = self._observer.here(Cause.CLIENT)

    def is_aborted(self, blobs: Set[Digest], since: float) -> bool:
        """Whether the client has left the latest pull of any of ``blobs``, since that time."""
        for pull in (each.pull for each in reversed(self._records)):
            if not pull.requested.isdisjoint(blobs):
                return pull.last >= since and CLIENT_GONE in pull.errors.values()
        return False

    def explanations(self, now: float) -> tuple[PullExplanation, ...]:
        """The pulls that have got bytes, have failed or still wait; the latest first."""
        records = reversed(self._records)
        return tuple(self._explain(each, now) for each in records if _is_notable(each.pull))

    def _explain(self, record: _Record, now: float) -> PullExplanation:
        pull = record.pull
        error = pull.ended.error if pull.ended else ""
        state = "running" if pull.responses else "failed" if error or pull.errors else "done"
        waits = self._waits(record.timeline)
        changes = [
            SourceChange(at_s=_offset(pull, each.at), digest=blob.digest, reason=each.reason)
            for trace, blob in record.traces.items()
            for each in trace.changes
        ]
        explanation = PullExplanation(
            id=record.number,
            image=pull.image,
            client=pull.client[1] or pull.client[0],
            state=state,
            age_s=_offset(pull, now),
            seconds=_offset(pull, now if pull.responses else pull.last),
            served_from=ServedFrom(**pull.sent),
            conclusion="",
            waits=waits,
            sources=self._sources(record),
            changes=tuple(sorted(changes, key=lambda each: each.at_s)[:_MAX_CHANGES]),
        )
        error = without_secrets(error or next((each.text for each in pull.errors.values()), ""))
        return replace(explanation, conclusion=_conclusion(explanation, error))

    def _waits(self, timeline: Timeline) -> tuple[PullWait, ...]:
        """One row for each cause that people would tell apart."""
        totals = timeline.totals()
        rows: defaultdict[Bottleneck, list[Bottleneck]] = defaultdict(list)
        for wait in totals:
            named = replace(wait, name=self._name_of(wait.node) or wait.name)
            rows[ORIGIN if wait.cause == Cause.ORIGIN else named].append(wait)
        seconds = {row: sum(totals[each] for each in waits) for row, waits in rows.items()}
        return tuple(
            PullWait(
                bottleneck=row, seconds=round(seconds[row], 3), shares=timeline.shares(rows[row])
            )
            for row in sorted(seconds, key=seconds.__getitem__, reverse=True)
        )

    def _sources(self, record: _Record) -> tuple[PullSource, ...]:
        pull = record.pull
        uses: dict[tuple[str, bool], SourceUse] = {}
        for trace, blob in record.traces.items():
            found = [
                ((self._name_of(peer.node_id) or str(peer.address), False), use)
                for peer, use in trace.peers().items()
            ]
            if trace.origin is not None:
                found.append(((blob.registry, True), trace.origin))
            if trace.torrent is not None:
                found.append((("BitTorrent peers", False), trace.torrent))
            for key, use in found:
                uses[key] = use.plus(uses.get(key))
        sources = (
            PullSource(
                name=name,
                is_origin=is_origin,
                bytes=use.bytes,
                rate=int(use.bytes / max(0.001, use.ended_at - use.started_at)),
                start_s=_offset(pull, use.started_at),
                stop_s=_offset(pull, use.ended_at),
            )
            for (name, is_origin), use in uses.items()
        )
        return tuple(sorted(sources, key=lambda each: each.start_s))


def _is_notable(pull: Pull) -> bool:
    """A check of a tag is not."""
    return bool(any(pull.sent.values()) or pull.errors or pull.responses)


def _offset(pull: Pull, at: float) -> float:
    return round(max(0.0, at - pull.started_at), 3)


def _conclusion(pull: PullExplanation, error: str) -> str:
    if pull.state == "failed":
        return f"It failed after {pull.seconds:.1f} s: {error}."
    size = format_size(pull.served_from.total)
    if pull.seconds < _MIN_EXPLAINED_S or not pull.waits:
        return f"It was not slow: {size} in {pull.seconds:.2f} s."
    verb = "has waited" if pull.state == "running" else "waited"
    return f"Of {pull.seconds:.1f} s for {size}, it {verb} {_longest(pull.waits)}."


def _longest(waits: Sequence[PullWait]) -> str:
    """``70 % for the registry``, and the second wait if that is long too."""
    whole = sum(each.seconds for each in waits) or 1.0
    named = [waits[0], *(each for each in waits[1:2] if each.seconds >= _SECOND_SHARE * whole)]
    return " and ".join(f"{100 * w.seconds / whole:.0f} % for {w.bottleneck}" for w in named)
