"""The alert rules, checked by promtool, and the metrics that they use."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from retinue import LocalCluster, __version__
from retinue.client.blocking import call
from retinue.node.driver.sync_times import MIN_COMMITS

HERE = Path(__file__).parent
RULES = HERE.parents[2] / "examples" / "alerts.yml"
CASES = (HERE / "alert_cases.yml", HERE / "alert_cases_of_hours.yml")


@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool")
@pytest.mark.parametrize("words", [("check", "rules", RULES), ("test", "rules", *CASES)])
def test_promtool_accepts_the_rules_and_their_cases(words):
    done = subprocess.run(["promtool", *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_rule_has_a_case():
    cases = re.findall(r"- alertname: (\w+)", "".join(file.read_text() for file in CASES))
    assert set(re.findall(r"alert: (\w+)", RULES.read_text())) == set(cases)


def test_a_node_exports_every_metric_of_the_rules():
    with LocalCluster(nodes=2, tls=True) as cluster, cluster.client() as client:
        for number in range(MIN_COMMITS):
            client.put("key", number)
        text = call(cluster.url, "GET", "/metrics", ca=str(cluster.ca_file)).body.decode()
    exported = re.findall(r"^(\w+)(\S*) ", text, re.MULTILINE)
    # A counter must exist with its label before its first increase, or Prometheus misses that.
    selectors = {name for name, _ in exported} | {name + labels for name, labels in exported}
    assert set(re.findall(r"retinue_\w+(?:\{.*?\})?", RULES.read_text())) <= selectors
    assert f'version="{__version__}"}} 1.0' in text
    assert "retinue_writable 1.0" in text
