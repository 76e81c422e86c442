"""The exposition formats, and the monitoring examples against what a node really answers."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterable
from itertools import product

import pytest
import yaml
from prometheus_client import Metric
from prometheus_client.metrics import MetricWrapperBase
from prometheus_client.openmetrics import parser as openmetrics
from prometheus_client.parser import text_string_to_metric_families

from eagle_node.cache.blob_file import WrongPiece
from eagle_node.common.errors import DigestMismatch, EagleError, Malformed
from eagle_node.common.metrics import (
    Format,
    Metrics,
    accepts_gzip,
    by_label,
    choose_format,
    failure_cause,
)
from eagle_node.common.text import parse_duration
from tests.support import ROOT

MONITORING = ROOT / "examples" / "monitoring"
DASHBOARD = json.loads((MONITORING / "grafana.json").read_text())
GROUPS = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"]
ALERTS = [rule for group in GROUPS for rule in group["rules"]]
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


def instruments(metrics: Metrics) -> list[tuple[MetricWrapperBase, tuple[str, ...]]]:
    """Each instrument with the names of its labels."""
    found = [each for each in vars(metrics).values() if isinstance(each, MetricWrapperBase)]
    return [(each, vars(each)["_labelnames"]) for each in found]


def samples(families: Iterable[Metric]) -> list[tuple[str, dict[str, str], float]]:
    return [sample[:3] for family in families for sample in family.samples]


def test_both_formats_have_the_same_samples_and_no_creation_times() -> None:
    metrics = Metrics()
    metrics.served("peers", 7)
    metrics.first_byte_seconds.observe(0.2)
    text, other = (metrics.exposition(form).decode() for form in Format)
    families = openmetrics.text_string_to_metric_families(other)  # type: ignore[no-untyped-call]
    assert samples(text_string_to_metric_families(text)) == samples(families)
    assert "_created" not in text


def test_alerts_and_panels_name_metrics_and_labels_that_exist() -> None:
    metrics = Metrics()
    for instrument, labels in instruments(metrics):
        if labels:
            instrument.labels(*labels)
    known = {name: set(labels) for name, labels, _ in samples(metrics.registry.collect())}
    queries = [rule["expr"] for rule in ALERTS]
    queries += [target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"]]
    queries += [str(variable["query"]) for variable in DASHBOARD["templating"]["list"]]
    used = re.findall(r"\b(eagle_[a-z_]+)(\{[^}]*\})?", "\n".join(queries))
    assert len(dict(used)) > 20
    for name, selector in used:
        assert set(re.findall(r"([a-z_]+)\s*[=!]", selector)) <= known[name] | {"instance", "job"}


def test_problems_are_counted_without_names_and_only_while_they_last() -> None:
    metrics = Metrics()
    metrics.set_problems(["disk", "image r.test/secret:1", "image r.test/b:1", "cluster key"])
    assert by_label(metrics.problems) == {"disk": 1, "image": 2, "cluster key": 1}
    metrics.set_problems([])
    assert by_label(metrics.problems) == {}


def test_every_counter_has_samples_before_its_first_event() -> None:
    """Prometheus sees no increase from nothing to 1."""
    counters = [each for each in Metrics().registry.collect() if each.type == "counter"]
    assert [each.name for each in counters if not each.samples] == []
    assert {value for _, _, value in samples(counters)} == {0}


@pytest.mark.parametrize("error", [DigestMismatch("x"), WrongPiece("x"), Malformed("x")])
def test_any_failure_is_counted_under_a_label_that_starts_at_zero(error: EagleError) -> None:
    known = [labels["cause"] for _, labels, _ in samples(Metrics().blob_failures.collect())]
    assert failure_cause(error) in known


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("promtool"), reason="it comes with the package prometheus")
def test_the_alert_rules_pass_their_tests() -> None:
    subprocess.run(["promtool", "test", "rules", MONITORING / "alerts_test.yml"], check=True)


def test_a_burst_leaves_the_window_of_a_rate_before_its_alert_fires() -> None:
    for rule in ALERTS:
        for window in re.findall(r"rate\([^\[]+\[(\w+)\]", rule["expr"]):
            assert 2 * parse_duration(window) <= parse_duration(rule["for"]), rule["alert"]


def test_every_metric_is_documented() -> None:
    rows = []
    for instrument, labels in instruments(Metrics()):
        (family,) = instrument.describe()
        name = f"{family.name}_total" if family.type == "counter" else family.name
        quoted = ", ".join(f"`{label}`" for label in labels)
        rows.append(f"| `{name}` | {family.type} | {quoted} | {family.documentation} |")
    assert re.findall(r"(?m)^\| `eagle_.*$", (MONITORING / "README.md").read_text()) == rows


def test_alerts_have_a_severity_a_summary_and_a_remedy() -> None:
    for rule in ALERTS:
        assert rule["labels"]["severity"] in ("info", "warning", "critical")
        assert set(rule["annotations"]) == {"summary", "description"}


def test_panels_do_not_overlap_in_the_24_columns() -> None:
    cells = [
        cell
        for at in (panel["gridPos"] for panel in DASHBOARD["panels"])
        for cell in product(range(at["x"], at["x"] + at["w"]), range(at["y"], at["y"] + at["h"]))
    ]
    assert len(cells) == len(set(cells))
    assert max(cells)[0] < 24
