"""The alerts and dashboard in deploy/monitoring use only metrics that are exported."""

import json
import re
from pathlib import Path

import pytest
from statehouse.gateway.monitoring import DEFINITIONS
from statehouse_server.node.monitoring import metrics

METRICS = (*metrics.METRICS, *DEFINITIONS)
MONITORING_DIR = Path(__file__).resolve().parents[4] / "deploy" / "monitoring"
RULE_FILES = "alerts.yml", "expiry_alerts.yml"
METRIC_NAME = re.compile(r"\b(?:statehouse|process)_[a-z_]+")
SELECTOR = re.compile(r"\b((?:statehouse|process)_[a-z_]+)\{([^}]*)\}")


def series():
    """The labels of each series that a node, gateway or console exports, by name."""
    series = {}
    for metric in METRICS:
        if metric.kind == "histogram":
            series |= {f"{metric.name}_{part}": set(metric.labels) for part in ("sum", "count")}
            series[f"{metric.name}_bucket"] = {"le", *metric.labels}
        else:
            series[metric.name] = set(metric.labels)
    return series


def alert_rules():
    texts = [(MONITORING_DIR / name).read_text("utf-8") for name in RULE_FILES]
    return [rule for text in texts for rule in text.split("- alert: ")[1:]]


def queries(file):
    """The file's text, or only the queries if it is a dashboard."""
    text = file.read_text("utf-8")
    if file.suffix != ".json":
        return text
    panels = json.loads(text)["panels"]
    return "\n".join([target["expr"] for panel in panels for target in panel["targets"]])


@pytest.mark.parametrize(
    "name", [*RULE_FILES, "alerts_test.yml", "expiry_alerts_test.yml", "dashboard.json"]
)
def test_rules_and_dashboard_name_only_series_and_labels_that_exist(name):
    text, exported = queries(MONITORING_DIR / name), series()
    mentioned = set(METRIC_NAME.findall(text))
    assert mentioned
    assert mentioned <= exported.keys()
    for metric, labels in SELECTOR.findall(text):
        used = set(re.findall(r"(\w+)=", labels)) - {"job", "instance"}
        assert used <= exported[metric], metric


def test_every_alert_has_a_severity_and_a_summary():
    rules = alert_rules()
    assert len(rules) > 10
    for rule in rules:
        assert re.search(r"labels: \{severity: (critical|warning)\}\n", rule), rule
        assert 'annotations: {summary: "' in rule, rule


def test_every_alert_links_to_its_section_of_the_runbook():
    runbook = (MONITORING_DIR.parents[1] / "docs" / "runbook.md").read_text("utf-8")
    rules = alert_rules()
    names = [rule.split()[0] for rule in rules]
    assert sorted(re.findall(r"^## (\w+)$", runbook, re.MULTILINE)) == sorted(names)
    for name, rule in zip(names, rules, strict=True):
        assert f'runbook: "docs/runbook.md#{name.lower()}"' in rule
    assert set(METRIC_NAME.findall(runbook)) <= series().keys() | {
        metric.name for metric in METRICS
    }
