"""The monitoring examples, against what a node really answers."""

from __future__ import annotations

import json
import re
from pathlib import Path

import yaml
from prometheus_client.metrics import MetricWrapperBase
from prometheus_client.parser import text_string_to_metric_families

from eagle_node.common.metrics import Metrics

MONITORING = Path(__file__).parents[3] / "examples" / "monitoring"
_NAME = re.compile(r"\beagle_[a-z_]+\b")
_LABELS = re.compile(r"(eagle_[a-z_]+)\{([^}]*)\}")


def exposed() -> dict[str, set[str]]:
    """Names of samples with their labels; those with labels have one value each, made up."""
    metrics, names = Metrics(), {}
    for instrument in vars(metrics).values():
        labels = getattr(instrument, "_labelnames", ())
        if labels:
            instrument.labels(*("x" for _ in labels))
    for family in text_string_to_metric_families(metrics.exposition().decode()):
        for sample in family.samples:
            names[sample.name] = set(sample.labels)
    return names


def expressions() -> list[str]:
    """The PromQL of all alerts and panels."""
    alerts = yaml.safe_load((MONITORING / "alerts.yml").read_text())
    dashboard = json.loads((MONITORING / "grafana.json").read_text())
    found = [rule["expr"] for group in alerts["groups"] for rule in group["rules"]]
    found += [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    found += [str(variable["query"]) for variable in dashboard["templating"]["list"]]
    return found


def test_examples_name_metrics_that_exist() -> None:
    """No alert and no panel waits for a metric that no node has."""
    known = exposed()
    named = {name for text in expressions() for name in _NAME.findall(text)}
    assert len(named) > 20
    assert named - set(known) == set()


def test_examples_name_labels_that_exist() -> None:
    """Labels in selectors are the metric's own, or the scraper's."""
    known = exposed()
    for text in expressions():
        for name, selector in _LABELS.findall(text):
            labels = set(re.findall(r"([a-z_]+)\s*[=!]", selector))
            assert labels - known[name] - {"instance", "job"} == set(), text


def test_every_metric_is_documented() -> None:
    """The table of the documentation is that of the program."""
    rows = []
    for instrument in vars(Metrics()).values():
        if isinstance(instrument, MetricWrapperBase):
            (family,) = instrument.describe()
            name = f"{family.name}_total" if family.type == "counter" else family.name
            labels = ", ".join(f"`{label}`" for label in vars(instrument)["_labelnames"])
            rows.append(f"| `{name}` | {family.type} | {labels} | {family.documentation} |")
    assert re.findall(r"(?m)^\| `eagle_.*$", (MONITORING / "README.md").read_text()) == rows


def test_alerts_say_what_to_do() -> None:
    """Each has a severity, a summary and a remedy."""
    alerts = yaml.safe_load((MONITORING / "alerts.yml").read_text())
    for group in alerts["groups"]:
        for rule in group["rules"]:
            assert rule["labels"]["severity"] in ("info", "warning", "critical")
            assert set(rule["annotations"]) == {"summary", "description"}


def test_panels_do_not_overlap() -> None:
    """The dashboard's grid is 24 columns wide."""
    dashboard = json.loads((MONITORING / "grafana.json").read_text())
    taken: set[tuple[int, int]] = set()
    for panel in dashboard["panels"]:
        place = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert not cells & taken, panel["title"]
        assert all(x < 24 for x, _ in cells)
        taken |= cells


def test_a_scrape_has_no_creation_times() -> None:
    """They would double the number of series."""
    assert not [name for name in exposed() if name.endswith("_created")]
