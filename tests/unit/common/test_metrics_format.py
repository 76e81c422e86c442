"""Which exposition a scraper gets."""

from __future__ import annotations

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families
from prometheus_client.parser import text_string_to_metric_families as text_families

from eagle_node.common.metrics import Format, Metrics, accepts_gzip, choose_format

PROMETHEUS_3 = (
    "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.6,"
    "application/openmetrics-text;version=0.0.1;q=0.5,"
    "text/plain;version=1.0.0;escaping=allow-utf-8;q=0.4,text/plain;version=0.0.4;q=0.3,*/*;q=0.2"
)


@pytest.mark.parametrize(
    ("accept", "chosen"),
    [
        (PROMETHEUS_3, Format.OPENMETRICS),
        ('Application/OpenMetrics-Text;Version="1.0.0"', Format.OPENMETRICS),
        ("text/plain;q=0.5, application/openmetrics-text;q=0.6", Format.OPENMETRICS),
        ("", Format.TEXT),
        ("text/html,application/xhtml+xml,*/*;q=0.8", Format.TEXT),
        ("text/plain, application/openmetrics-text", Format.TEXT),
        ("application/openmetrics-text;version=0.0.1", Format.TEXT),
        ("application/openmetrics-text;q=much", Format.TEXT),
        (";;=,,", Format.TEXT),
    ],
)
def test_openmetrics_is_sent_only_if_preferred(accept: str, chosen: Format) -> None:
    assert choose_format(accept) is chosen


@pytest.mark.parametrize(
    ("header", "accepted"),
    [("", False), ("deflate, GZIP;q=0.5", True), ("gzip;q=0, *", False), ("*", True)],
)
def test_gzip_is_used_only_if_accepted(header: str, *, accepted: bool) -> None:
    assert accepts_gzip(header) is accepted


def test_both_formats_have_the_same_samples() -> None:
    metrics = Metrics()
    metrics.served("peers", 7)
    metrics.first_byte_seconds.observe(0.2)
    openmetrics = metrics.exposition(Format.OPENMETRICS).decode()
    assert openmetrics.endswith("# EOF\n")

    def reported(families: object) -> dict[tuple[str, str], float]:
        return {
            (sample.name, str(sorted(sample.labels.items()))): sample.value
            for family in families  # type: ignore[attr-defined]
            for sample in family.samples
        }

    families = text_string_to_metric_families(openmetrics)  # type: ignore[no-untyped-call]
    assert reported(text_families(metrics.exposition(Format.TEXT).decode())) == reported(families)
