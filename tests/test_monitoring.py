"""The example alert rules fire when they should, and they and the dashboard use real metrics."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[1]
RULES = ROOT / "examples/monitoring/alerts.yml"
DASHBOARD = ROOT / "examples/monitoring/grafana-dashboard.json"
needs_promtool = pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool")

# Per alert: a series, with its values per minute when all is well and when the alert is due.
STEADY, GROWING = "0x90", "0+60x90"
FAULTS = {
    "Down": ("up{}", "1x90", STEADY),
    "CameraDown": ('edgesdk_camera_state{state="streaming"}', "1x90", STEADY),
    "FramesFail": ('edgesdk_frames_ended_total{state="failed"}', STEADY, GROWING),
    "DeadlinesMissed": ('edgesdk_frames_ended_total{state="dropped"}', "0+1x90", GROWING),
    "AnalysisSlow": ("edgesdk_analysis_slow{}", "0x30 stale", "1x90"),
    "CountsUnreliable": ("edgesdk_counts_unreliable{}", STEADY, "1x90"),
    "AcceleratorLost": ("edgesdk_device_lost{}", STEADY, "1x90"),
    "NotRecording": ("edgesdk_camera_unrecorded_total{}", STEADY, GROWING),
    "DetectionUnavailable": ("edgesdk_pool_blind{}", STEADY, "1x90"),
    "FrigateHasNotReturned": ("edgesdk_pool_missing_clients{}", STEADY, "1x90"),
    "EmptyResponses": ('edgesdk_pool_nothing_total{reason="busy"}', "0+1x90", GROWING),
    "PoolNodeOffline": ('edgesdk_pool_box_load{box="attic"}', STEADY, "0x30 stale"),
    "PoolDeviceUnused": ("edgesdk_pool_device_in_use{}", "1x90", STEADY),
    "CertificateExpiresSoon": ("edgesdk_certificate_expiry_timestamp_seconds{}", "9e6x90", "9x90"),
    "CertificateInvalid": ("edgesdk_certificate_valid{}", "1x90", STEADY),
    "DuplicateIdentity": ("edgesdk_duplicate_identity{}", STEADY, "1x90"),
}
WORK = {'edgesdk_frames_ended_total{state="ok"}': "0+600x90"}
WORK["edgesdk_pool_answered_total{}"] = "0+600x90"


def promtool(*words):
    done = subprocess.run(["promtool", *map(str, words)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def scenario(fault):
    values = WORK | {one[0]: one[2 if name == fault else 1] for name, one in FAULTS.items()}
    firing = [{"labels": f'{{alertname="Edgesdk{fault}"}}', "value": 1}] if fault else []
    query = 'group by (alertname) (ALERTS{alertstate="firing"})'
    return {
        "interval": "1m",
        "input_series": [
            {"series": name.replace("{", '{job="edgesdk",instance="nvr",'), "values": value}
            for name, value in values.items()
        ],
        "promql_expr_test": [{"expr": query, "eval_time": "80m", "exp_samples": firing}],
    }


@pytest.mark.slow
@needs_promtool
def test_each_fault_fires_its_alert_and_no_other(tmp_path):
    groups = yaml.safe_load(RULES.read_text())["groups"]
    assert [r["alert"] for g in groups for r in g["rules"]] == [f"Edgesdk{n}" for n in FAULTS]
    promtool("check", "rules", RULES)
    tests = {"rule_files": [str(RULES)], "tests": [scenario(one) for one in (None, *FAULTS)]}
    (tmp_path / "tests.yml").write_text(yaml.safe_dump(tests))
    promtool("test", "rules", tmp_path / "tests.yml")


@needs_promtool
def test_the_queries_of_the_dashboard_are_valid(tmp_path):
    panels = json.loads(DASHBOARD.read_text())["panels"]
    queries = [t["expr"].replace("$__rate_interval", "5m") for p in panels for t in p["targets"]]
    rules = [{"record": f"query{n}", "expr": query} for n, query in enumerate(queries)]
    (tmp_path / "rules.yml").write_text(yaml.safe_dump({"groups": [{"name": "g", "rules": rules}]}))
    promtool("check", "rules", tmp_path / "rules.yml")


def test_every_metric_that_they_use_exists():
    known = set(re.findall(r"`(edgesdk_\w+)`", (ROOT / "docs/reference/metrics.md").read_text()))
    used = re.findall(r"edgesdk_\w+", RULES.read_text() + DASHBOARD.read_text())
    assert {name.removesuffix("_bucket") for name in used} - known == set()
