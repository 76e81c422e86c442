"""Smoothed peer rates and reports of failed pulls."""

from __future__ import annotations

import pytest

from eagle_node.api.events import EventLog
from eagle_node.api.schema import ImagePull, ServedFrom
from eagle_node.app.activity import PEER_TTL_S, PeerRates, PullReports
from eagle_node.common.errors import warning
from eagle_node.common.values import Digest
from eagle_node.registry.health import PullFailure

BLOB = Digest("sha256:" + "a" * 64)


def test_a_peer_stays_listed_during_a_short_pause() -> None:
    rates = PeerRates()
    assert rates.smooth(BLOB, {"10.0.0.1": 1000}, 0.0) == [("10.0.0.1", 1000)]
    ((host, rate),) = rates.smooth(BLOB, {}, 1.0)
    assert host == "10.0.0.1"
    assert 500 < rate < 1000


def test_an_idle_peer_is_removed() -> None:
    rates = PeerRates()
    rates.smooth(BLOB, {"10.0.0.1": 1000, "10.0.0.2": 10}, 0.0)
    rates.smooth(BLOB, {"10.0.0.2": 10}, PEER_TTL_S)
    assert rates.smooth(BLOB, {"10.0.0.2": 10}, PEER_TTL_S + 1) == [("10.0.0.2", 10)]
    assert rates.smooth(BLOB, {}, 3 * PEER_TTL_S) == []


def test_rates_do_not_depend_on_the_number_of_samples() -> None:
    rates = PeerRates()
    rates.smooth(BLOB, {"10.0.0.1": 1000, "10.0.0.2": 10}, 0.0)
    once = rates.smooth(BLOB, {"10.0.0.1": 0, "10.0.0.2": 4000}, 2.0)
    assert once == rates.smooth(BLOB, {"10.0.0.1": 0, "10.0.0.2": 4000}, 2.0)
    assert [host for host, _ in once] == ["10.0.0.2", "10.0.0.1"]


def test_an_idle_blob_is_forgotten() -> None:
    rates = PeerRates()
    rates.smooth(BLOB, {"10.0.0.1": 1000}, 0.0)
    rates.forget_old(PEER_TTL_S + 1)
    assert rates.smooth(BLOB, {"10.0.0.1": 8}, PEER_TTL_S + 1) == [("10.0.0.1", 8)]


def pull(image: str) -> ImagePull:
    none = ServedFrom(cache=0, peers=0, registry=0)
    return ImagePull(image=image, client="::1", agent="", seconds=1, served_from=none, error="")


def test_a_failed_pull_is_reported_until_it_succeeds_or_expires() -> None:
    now = [0.0]
    reports = PullReports(EventLog(), clock=lambda: now[0])
    reports.note_failure("r/a:1", PullFailure("404", "correct its name"))
    now[0] = 300.0
    reports.note_failure("r/b:1", PullFailure("500", "check the registry"))
    assert [each.subject for each in reports.failed()] == ["image r/b:1", "image r/a:1"]
    reports.publish(pull("r/b:1"))
    assert [each.text for each in reports.failed()] == ["image r/a:1 cannot be pulled: 404"]
    now[0] = 601.0
    assert reports.failed() == []


def test_an_image_that_is_not_shared_is_logged_once_and_reported_until_that_expires(
    caplog: pytest.LogCaptureFixture,
) -> None:
    now = [0.0]
    reports = PullReports(EventLog(), clock=lambda: now[0])
    problem = warning("image hf://a/b", "hf://a/b is not shared", "import it")
    for _ in range(2):
        reports.note_not_shared(problem)
    reports.publish(pull("hf://a/b"))
    assert list(reports.not_shared()) == [problem]
    assert caplog.messages == ["hf://a/b is not shared; import it"]
    now[0] = 601.0
    assert not reports.not_shared()


@pytest.mark.parametrize(
    ("reference", "status", "count"),
    [(":sha256-{}.sig", 404, 0), (":{}", 404, 0), (":{}", 500, 1), ("@sha256:{}", 404, 1)],
)
def test_missing_signatures_and_build_caches_are_not_reported(
    reference: str, status: int, count: int
) -> None:
    reports = PullReports(EventLog())
    image = "r/a" + reference.format("a" * 64)
    reports.note_failure(image, PullFailure(f"registry r answered {status} for manifest {image}"))
    assert len(reports.failed()) == count
