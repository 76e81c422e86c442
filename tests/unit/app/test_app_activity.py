"""Who gives and takes how much of a blob."""

from __future__ import annotations

import pytest

from eagle_node.api.events import EventLog
from eagle_node.api.schema import ImagePull, ServedFrom
from eagle_node.app.activity import PEER_TTL_S, PeerRates, PullReports
from eagle_node.common.values import Digest
from eagle_node.proxy.pulls import CLIENT_GONE

BLOB = Digest("sha256:" + "a" * 64)


def test_who_pauses_for_a_moment_stays() -> None:
    """A source that is between two segments is a source, at a rate that falls."""
    shares = PeerRates()
    assert shares.smooth(BLOB, {"10.0.0.1": 1000}, 0.0) == [("10.0.0.1", 1000)]
    ((host, rate),) = shares.smooth(BLOB, {}, 1.0)
    assert host == "10.0.0.1"
    assert 500 < rate < 1000


def test_who_gives_nothing_any_more_goes() -> None:
    """After some seconds without a byte it is no source."""
    shares = PeerRates()
    shares.smooth(BLOB, {"10.0.0.1": 1000, "10.0.0.2": 10}, 0.0)
    shares.smooth(BLOB, {"10.0.0.2": 10}, PEER_TTL_S)
    assert shares.smooth(BLOB, {"10.0.0.2": 10}, PEER_TTL_S + 1) == [("10.0.0.2", 10)]
    assert shares.smooth(BLOB, {}, 3 * PEER_TTL_S) == []


def test_rates_follow_what_moves_whoever_looks() -> None:
    """Two looks in the same moment do not count twice, and the fastest is first."""
    shares = PeerRates()
    shares.smooth(BLOB, {"10.0.0.1": 1000, "10.0.0.2": 10}, 0.0)
    once = shares.smooth(BLOB, {"10.0.0.1": 0, "10.0.0.2": 4000}, 2.0)
    assert once == shares.smooth(BLOB, {"10.0.0.1": 0, "10.0.0.2": 4000}, 2.0)
    assert [host for host, _ in once] == ["10.0.0.2", "10.0.0.1"]


def test_a_blob_that_nobody_looks_at_is_forgotten() -> None:
    """A rate of long ago is not evened out with that of a new transfer."""
    shares = PeerRates()
    shares.smooth(BLOB, {"10.0.0.1": 1000}, 0.0)
    shares.forget_old(PEER_TTL_S + 1)
    assert shares.smooth(BLOB, {"10.0.0.1": 8}, PEER_TTL_S + 1) == [("10.0.0.1", 8)]


def pull(image: str, error: str = "") -> ImagePull:
    """One that has ended."""
    none = ServedFrom(cache=0, peers=0, registry=0)
    return ImagePull(
        image=image, client="127.0.0.1", agent="", seconds=1.0, served_from=none, error=error
    )


def test_an_image_fails_until_somebody_gets_it() -> None:
    """Or for ten minutes; the latest failure comes first."""
    now = [0.0]
    reports = PullReports(EventLog(), clock=lambda: now[0])
    reports.publish(pull("r/a:1", "404"))
    now[0] = 300.0
    reports.publish(pull("r/b:1", "500"))
    assert list(reports.failed().items()) == [("r/b:1", "500"), ("r/a:1", "404")]
    reports.publish(pull("r/b:1"))
    assert reports.failed() == {"r/a:1": "404"}
    now[0] = 601.0
    assert reports.failed() == {}


@pytest.mark.parametrize(
    ("image", "error"),
    [("r/a:1", CLIENT_GONE), (f"r/a:sha256-{'a' * 64}.sig", "404")],
    ids=["client-gone", "signature"],
)
def test_what_is_no_fault_of_an_image_is_not_told(image: str, error: str) -> None:
    """Clients hang up, and look for signatures that most images do not have."""
    reports = PullReports(EventLog())
    reports.publish(pull(image, error))
    assert reports.failed() == {}
