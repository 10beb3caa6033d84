"""Metrics, the dashboard and the alerts fit together, and Prometheus shows what tables contain.

Two tests need programs that are not Python packages: `prometheus` and `promtool`.
"""

import importlib.util
import json
import re
import shutil
import socket
import subprocess
import threading
import time
import urllib.parse
import urllib.request
from pathlib import Path

import pytest
import yaml

from nextscale.infra.tables.accounting import Account, Prices, charge_to
from nextscale.pipelines.engine import metrics
from nextscale.pipelines.engine.pool import AMOUNTS
from nextscale.pipelines.engine.progress import Progress, repeat

MONITORING = Path(__file__).parents[3] / "infra/deploy/monitoring"
DASHBOARD = json.loads((MONITORING / "dashboard.json").read_text())
ALERTS = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"][0]["rules"]
QUERIES = [target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"]]
EXPRESSIONS = [*QUERIES, *(alert["expr"] for alert in ALERTS)]


def exported_names():
    counters = {*metrics.COUNTERS.values(), metrics.FAILED_ROWS}
    names = {f"ray_{counter.info['name']}_total" for counter in counters}
    return names | {f"ray_{metrics.ROWS_LEFT.info['name']}"}


def test_dashboard_and_alerts_use_all_metrics():
    # Ray exports each metric with the prefix "ray_".
    used_names = {name for text in EXPRESSIONS for name in re.findall(r"ray_\w+", text)}
    assert used_names == exported_names()


def test_the_number_of_failure_reason_labels_is_limited(monkeypatch):
    labels = []
    monkeypatch.setattr(metrics.FAILED_ROWS, "inc", lambda _, tags: labels.append(tags["reason"]))
    phase = metrics.PhaseMetrics(Progress("scores/p/x", 100))
    errors = [{"stage": "faces", "type": f"face {n} is blurred"} for n in range(100)]
    phase.add(dict.fromkeys(AMOUNTS, 0), errors)
    assert len(labels) == 100
    # All further reasons share the label "other".
    assert len(set(labels)) == metrics.MAX_REASONS + 1


def test_the_gauge_is_set_repeatedly_while_no_row_finishes(monkeypatch):
    """Ray drops a gauge that was not set for 20 s."""
    assert metrics.REFRESH_S < 20
    updates = threading.Semaphore(0)
    monkeypatch.setattr(metrics, "REFRESH_S", 0.01)
    monkeypatch.setattr(metrics.ROWS_LEFT, "set", lambda *_: updates.release())
    with metrics.PhaseMetrics(Progress("scores/p/x", 100)):
        assert all(updates.acquire(timeout=30) for _ in range(3))


def series(name, values, **labels):
    text = ", ".join(f'{key}="{value}"' for key, value in labels.items())
    return {"series": f"{name}{{{text}}}", "values": values}


@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")
def test_alerts_fire_for_stalled_phases_and_failing_rows(tmp_path):
    """`a` stalls after 20 minutes, `b` makes progress, and `c` has ended."""
    rows = "ray_nextscale_rows_total"
    left = "ray_nextscale_rows_left"
    # In promtool, "0+100x20" starts at 0 and adds 100 in each of 20 intervals of a minute.
    inputs = [
        series(rows, "0+100x20 2000x60", dataset="d", phase="a"),
        series(left, "9000x80", dataset="d", phase="a"),
        series(rows, "0+100x80", dataset="d", phase="b"),
        series(left, "9000x80", dataset="d", phase="b"),
        series(rows, "2000x80", dataset="d", phase="c"),
        # In `b`, 6 of every 100 rows fail.
        series("ray_nextscale_failed_rows_total", "0+6x80", dataset="d", phase="b", reason="x"),
    ]
    # Each alert maps to pairs of a minute and the phases for which it fires then.
    expected = {
        "NextscalePhaseStalled": [(35, []), (60, ["a"])],
        "NextscaleRowsFail": [(4, []), (30, ["b"])],
    }
    rules = yaml.safe_load((MONITORING / "alerts.yaml").read_text())
    for rule in rules["groups"][0]["rules"]:
        rule.pop("annotations")
    (tmp_path / "alerts.yaml").write_text(yaml.safe_dump(rules))
    tests = [
        {
            "eval_time": f"{minute}m",
            "alertname": name,
            "exp_alerts": [
                {"exp_labels": {"severity": "warning", "dataset": "d", "phase": phase}}
                for phase in phases
            ],
        }
        for name, moments in expected.items()
        for minute, phases in moments
    ]
    test = {"interval": "1m", "input_series": inputs, "alert_rule_test": tests}
    document = {"rule_files": ["alerts.yaml"], "evaluation_interval": "1m", "tests": [test]}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump(document))
    for command in (["check", "rules", str(MONITORING / "alerts.yaml")], ["test", "rules"]):
        files = [str(tmp_path / "test.yaml")] if command[0] == "test" else []
        process = subprocess.run(["promtool", *command, *files], capture_output=True, text=True)
        assert process.returncode == 0, process.stdout + process.stderr


@pytest.fixture
def prometheus(ray_session, tmp_path):
    """A function that sends a query to a Prometheus server, which scrapes the Ray session."""
    import ray

    if not shutil.which("prometheus") or not importlib.util.find_spec("prometheus_client"):
        pytest.skip("needs the program prometheus, and pip install 'ray[default]'")
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    [node] = ray.nodes()
    target = f"{node['NodeManagerAddress']}:{node['MetricsExportPort']}"
    config = {
        "global": {"scrape_interval": "5s", "scrape_timeout": "5s"},
        "scrape_configs": [{"job_name": "ray", "static_configs": [{"targets": [target]}]}],
    }
    (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(config))
    options = [f"--web.listen-address={address}", f"--storage.tsdb.path={tmp_path}/data"]
    server = subprocess.Popen(
        ["prometheus", f"--config.file={tmp_path}/prometheus.yml", *options],
        stderr=subprocess.DEVNULL,
    )

    def query(expression):
        expression = expression.replace("$dataset", ".*").replace("$__rate_interval", "1m")
        parameters = urllib.parse.urlencode({"query": expression})
        with urllib.request.urlopen(f"http://{address}/api/v1/query?{parameters}") as response:
            return json.load(response)["data"]["result"]

    yield query
    server.kill()
    server.wait()


@pytest.mark.integration
def test_prometheus_shows_what_a_phase_has_counted(prometheus):
    amounts: dict[str, float] = dict.fromkeys(AMOUNTS, 0.0)
    # Each counter gets a different value, so that swapped counters are noticed.
    amounts |= {name: 7.0 * number for number, name in enumerate(metrics.COUNTERS, 1)}
    errors = [{"stage": "probe", "type": "truncated"}] * 3
    account = Account("web.yaml", "web", Prices(cpu_hour=3600))
    phase = "scores/web/x"
    with charge_to(account), metrics.PhaseMetrics(Progress(phase, 100, done=40)) as exporter:
        exporter.add(amounts, errors)

        # Wait until Prometheus has scraped all metrics.
        deadline = time.monotonic() + 400
        while True:
            try:
                if all(prometheus(f"{name}{{dataset='web'}}") for name in exported_names()):
                    break
            except OSError:  # The server is still starting.
                pass
            assert time.monotonic() < deadline, "the metrics did not arrive in 400 s"
            time.sleep(1)
        # At 3,600 per CPU hour, the cost equals the CPU seconds.
        expected = amounts | {"cost": amounts["reserved_cpu_s"]}
        for name, counter in metrics.COUNTERS.items():
            [row] = prometheus(f"ray_{counter.info['name']}_total{{phase='{phase}'}}")
            assert float(row["value"][1]) == pytest.approx(expected[name])
        [row] = prometheus(f"ray_nextscale_failed_rows_total{{phase='{phase}'}}")
        assert (row["metric"]["reason"], row["value"][1]) == ("probe:truncated", "3")
        [row] = prometheus(f"ray_nextscale_rows_left{{phase='{phase}'}}")
        # Of the 100 rows, 40 are done.
        assert row["value"][1] == "60"

        # All alerts are valid, and every query of the dashboard returns data.
        for alert in ALERTS:
            prometheus(alert["expr"])  # An invalid query raises an HTTPError.
        exporter.add(amounts, errors)  # Rates need two values.
        while not all(map(prometheus, QUERIES)):
            assert time.monotonic() < deadline, [q for q in QUERIES if not prometheus(q)]
            time.sleep(1)


def test_a_phase_is_not_silent_during_a_long_unit(capsys):
    # The last line was printed 21 s ago, which exceeds `MAX_SILENCE_S` (20 s).
    progress = Progress("scores/a", 9, printed_s=time.monotonic() - 21)
    reminders = threading.Semaphore(0)

    def remind():
        progress.remind()
        reminders.release()

    with repeat(remind, 0.01):
        for _ in range(3):
            assert reminders.acquire(timeout=60)
    # `remind` has run at least three times, but prints only once.
    assert capsys.readouterr().err.count("0/9 rows  (running for") == 1
