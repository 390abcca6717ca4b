"""Validation of the files in deploy/, and consistency between them."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, get_args

import pytest
import yaml

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Topology
from actorjobs.web._api.endpoints import ENDPOINTS, PREFIX
from tests.support import ROOT
from tests.telemetry.support.prometheus import Programs

DEPLOY = ROOT / "deploy"
COMPOSE = DEPLOY / "compose.yaml"
KEDA = DEPLOY / "kubernetes" / "keda.yaml"
KEDA_RABBITMQ = KEDA.with_name("keda-rabbitmq.yaml")
KUBERNETES = sorted({*KEDA.parent.glob("*.yaml")} - {KEDA, KEDA_RABBITMQ, KEDA.with_name("kustomization.yaml")})
CLEANUP_SECONDS = 5
MARGIN_SECONDS = 15
NO_KUBECTL = "kubectl is not installed. The manifests are still validated individually."


def run_tool(tool: str, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Run a tool from the current virtual environment."""
    command = [str(Path(sys.executable).parent / tool), *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)


def failure_output(tool: str, *arguments: str | Path) -> str:
    """Run a tool that is expected to fail, and return its output."""
    completed = run_tool(tool, *arguments)
    assert completed.returncode != 0, completed.stdout + completed.stderr
    return completed.stdout + completed.stderr


def assert_passes(tool: str, *arguments: str | Path) -> None:
    completed = run_tool(tool, *arguments)
    assert completed.returncode == 0, completed.stdout + completed.stderr


def broken_copy(path: Path, directory: Path, old: str, new: str) -> Path:
    """Write a copy with a deliberate error, to prove that the validator can fail."""
    text = path.read_text(encoding="utf-8")
    assert old in text
    copy = directory / path.name
    copy.write_text(text.replace(old, new), encoding="utf-8")
    return copy


@pytest.mark.long
def test_compose_files_are_valid(tmp_path: Path) -> None:
    schema = ("--builtin-schema", "vendor.compose-spec")
    assert_passes("check-jsonschema", *schema, COMPOSE, ROOT / "examples" / "shop" / "compose.yaml")
    invalid = broken_copy(COMPOSE, tmp_path, "stop_grace_period: 45s", "stop_grace_priod: 45s")
    assert "stop_grace_priod" in failure_output("check-jsonschema", *schema, invalid)


@pytest.mark.parametrize("path", KUBERNETES, ids=lambda path: path.name)
@pytest.mark.long
def test_kubernetes_manifests_are_valid(path: Path, tmp_path: Path) -> None:
    assert_passes("kubernetes-validate", "--strict", path)
    invalid = broken_copy(path, tmp_path, "maxUnavailable: 1", "maxUnavailabel: 1")
    assert "maxUnavailabel" in failure_output("kubernetes-validate", "--strict", invalid)


@pytest.mark.skipif(shutil.which("kubectl") is None, reason=NO_KUBECTL)
@pytest.mark.long
def test_kustomize_builds_all_resources() -> None:
    completed = subprocess.run(
        ["kubectl", "kustomize", str(DEPLOY / "kubernetes")], capture_output=True, text=True, timeout=300, check=False
    )
    assert completed.returncode == 0, completed.stderr
    built = list(yaml.safe_load_all(completed.stdout))
    assert sorted(resource["kind"] for resource in built) == [
        *("ConfigMap", "Deployment", "Deployment", "PodDisruptionBudget", "PodDisruptionBudget", "Service")
    ]
    images = {image for resource in built if resource["kind"] == "Deployment" for image in container_images(resource)}
    assert images == {"registry.example.org/shop:1"}


def container_images(deployment: Any) -> list[str]:
    return [container["image"] for container in deployment["spec"]["template"]["spec"]["containers"]]


@pytest.mark.long
def test_dockerfile_passes_hadolint(tmp_path: Path) -> None:
    assert_passes("hadolint", DEPLOY / "Dockerfile")
    assert "DL3002" in failure_output(
        "hadolint", broken_copy(DEPLOY / "Dockerfile", tmp_path, "USER 10001", "USER root")
    )


def test_prometheus_config_is_valid(prometheus_programs: Programs, tmp_path: Path) -> None:
    def check(config: Path) -> subprocess.CompletedProcess[str]:
        command = [prometheus_programs.promtool, "check", "config", "--syntax-only", str(config)]
        return subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)

    config = DEPLOY / "prometheus" / "prometheus.yaml"
    completed = check(config)
    assert completed.returncode == 0, completed.stdout + completed.stderr
    invalid = check(broken_copy(config, tmp_path, "scrape_configs:", "scrape_confgs:"))
    assert invalid.returncode != 0
    assert "scrape_confgs" in invalid.stdout + invalid.stderr


def manifests() -> dict[tuple[str, str], Any]:
    resources = [resource for path in KUBERNETES for resource in yaml.safe_load_all(path.read_text(encoding="utf-8"))]
    return {(resource["kind"], resource["metadata"]["name"]): resource for resource in resources}


def test_stop_timeouts_allow_a_graceful_shutdown() -> None:
    needed = aj.Runtime().settings.grace + CLEANUP_SECONDS + MARGIN_SECONDS
    pod = manifests()["Deployment", "actorjobs-worker"]["spec"]["template"]["spec"]
    [container] = pod["containers"]
    grace = {variable["name"]: variable["value"] for variable in container["env"]}["ACTORJOBS_GRACE"]
    assert pod["terminationGracePeriodSeconds"] == int(grace) + CLEANUP_SECONDS + MARGIN_SECONDS == needed
    services = yaml.safe_load(COMPOSE.read_text(encoding="utf-8"))["services"]
    assert services["worker"]["stop_grace_period"] == f"{needed:.0f}s"
    assert f"--stop-timeout {needed:.0f}" in (DEPLOY / "README.md").read_text(encoding="utf-8")


def test_probes_match_the_health_endpoints() -> None:
    pod = manifests()["Deployment", "actorjobs-worker"]["spec"]["template"]["spec"]
    [container] = pod["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert container["args"][container["args"].index("--health-port") + 1] == str(ports["health"])
    probes = {name: container[f"{name}Probe"]["httpGet"] for name in ("startup", "liveness", "readiness")}
    assert {name: probe["path"] for name, probe in probes.items()} == {
        "startup": "/live",
        "liveness": "/live",
        "readiness": "/ready",
    }
    assert {probe["port"] for probe in probes.values()} == {"health"}
    timeout = container["livenessProbe"]["periodSeconds"] * container["livenessProbe"]["failureThreshold"]
    assert timeout > 300, "The worker must exit on a blocked loop first, because it logs a stack trace."


def test_selectors_match_their_pods() -> None:
    resources = manifests()
    for (kind, name), resource in resources.items():
        labels = resources["Deployment", name]["spec"]["template"]["metadata"]["labels"]
        selector = resource["spec"]["selector"]
        assert selector.get("matchLabels", selector) == labels, (kind, name)


def test_keda_triggers_match_the_api() -> None:
    resources = manifests()
    scaled, authentication = yaml.safe_load_all(KEDA.read_text(encoding="utf-8"))
    assert ("Deployment", scaled["spec"]["scaleTargetRef"]["name"]) in resources
    fields: list[str] = []
    for trigger in scaled["spec"]["triggers"]:
        assert trigger["authenticationRef"] == {"name": authentication["metadata"]["name"]}
        service, path = re.fullmatch(
            r"http://([a-z-]+)\.default\.svc/ops/jobs(/.*)", trigger["metadata"]["url"]
        ).groups()
        assert ("Service", service) in resources
        [endpoint] = [route for route in ENDPOINTS if (route.method, PREFIX + route.path) == ("GET", path)]
        [item_type] = get_args(endpoint.response_type)
        fields += re.fullmatch(r'#\(name=="default"\)\.(\w+)', trigger["metadata"]["valueLocation"]).groups()
        assert fields[-1] in item_type.__dataclass_fields__
    assert fields == ["ready", "running", "unrecorded"]


def test_keda_rabbitmq_trigger_matches_the_topology() -> None:
    scaled, authentication = yaml.safe_load_all(KEDA_RABBITMQ.read_text(encoding="utf-8"))
    [vhost] = json.loads((DEPLOY / "rabbitmq-definitions.json").read_text(encoding="utf-8"))["vhosts"]
    [trigger] = scaled["spec"]["triggers"]
    assert ("Deployment", scaled["spec"]["scaleTargetRef"]["name"]) in manifests()
    assert trigger["authenticationRef"] == {"name": authentication["metadata"]["name"]}
    assert trigger["metadata"]["vhostName"] == vhost["name"]
    assert trigger["metadata"]["queueName"] == Topology("default").work_queue("default")
    assert trigger["metadata"]["value"] == str(aj.Queue().concurrency)


def test_prometheus_loads_every_rule_file() -> None:
    config = yaml.safe_load((DEPLOY / "prometheus" / "prometheus.yaml").read_text(encoding="utf-8"))
    files = {f"/etc/prometheus/{path.name}" for path in (DEPLOY / "prometheus").glob("*rules.yaml")}
    assert set(config["rule_files"]) == files


def test_compose_references_existing_files_and_services() -> None:
    compose = yaml.safe_load(COMPOSE.read_text(encoding="utf-8"))
    for name, service in compose["services"].items():
        for volume in service.get("volumes", []):
            source = volume.partition(":")[0]
            exists = source in compose["volumes"] or (DEPLOY / source).exists()
            assert exists or source == "./grafana/dashboards", (name, source)
        for needed in service.get("depends_on", {}):
            assert needed in compose["services"]
    for name in ("web", "worker"):
        [module] = {
            argument.partition(":")[0]
            for argument in compose["services"][name]["command"]
            if argument.startswith("web_")
        }
        assert (ROOT / "examples" / f"{module}.py").is_file()


def test_compose_uses_the_virtual_host_of_the_definitions() -> None:
    compose = yaml.safe_load(COMPOSE.read_text(encoding="utf-8"))
    [vhost] = json.loads((DEPLOY / "rabbitmq-definitions.json").read_text(encoding="utf-8"))["vhosts"]
    assert compose["services"]["rabbitmq"]["environment"]["RABBITMQ_DEFAULT_VHOST"] == vhost["name"]
    url = compose["services"]["worker"]["environment"]["ACTORJOBS_BROKER_URL"]
    assert url.endswith(f"@rabbitmq/{vhost['name']}")


def test_monitoring_configs_reference_existing_services() -> None:
    collector = yaml.safe_load((DEPLOY / "otel-collector.yaml").read_text(encoding="utf-8"))
    for pipeline in collector["service"]["pipelines"].values():
        for kind, names in pipeline.items():
            assert set(names) <= set(collector[kind])
    services = set(yaml.safe_load(COMPOSE.read_text(encoding="utf-8"))["services"])
    host_pattern = re.compile(r"(?://|endpoint: |targets: \[\")([a-z]+):\d+")
    grafana = "grafana/provisioning/datasources/datasources.yaml"
    for path in ("otel-collector.yaml", "prometheus/prometheus.yaml", grafana):
        hosts = set(host_pattern.findall((DEPLOY / path).read_text(encoding="utf-8")))
        assert hosts
        assert hosts <= services, path


@pytest.mark.parametrize("path", ["compose.yaml", "deploy/compose.yaml", "examples/shop/compose.yaml"])
def test_compose_has_no_races_on_the_first_start(path: str) -> None:
    services = yaml.safe_load((ROOT / path).read_text(encoding="utf-8"))["services"]
    tags = [service["image"] for service in services.values() if {"build", "image"} <= set(service)]
    assert len(tags) == len(set(tags)), "Concurrent builds of one tag can fail."
    if "rabbitmq" in services:
        assert services["rabbitmq"]["user"] == "rabbitmq", "A health check as root can create an unreadable cookie."


def documented_manifest(name: str) -> Any:
    guide = (ROOT / "docs" / "production" / "kubernetes.md").read_text(encoding="utf-8")
    return yaml.safe_load(guide.partition(f"# {name}\n")[2].partition("```")[0])


def test_hpa_counts_running_runs() -> None:
    metrics = documented_manifest("autoscaling.yaml")["spec"]["metrics"]
    states = [metric["external"]["metric"]["selector"]["matchLabels"]["actorjobs_queue_state"] for metric in metrics]
    assert states == ["ready", "running"]


def test_upgrade_job_is_admitted_wherever_workers_are() -> None:
    job = documented_manifest("upgrade.yaml")["spec"]["template"]["spec"]
    worker = manifests()["Deployment", "actorjobs-worker"]["spec"]["template"]["spec"]
    assert job["securityContext"] == worker["securityContext"]
    assert job["containers"][0]["securityContext"] == worker["containers"][0]["securityContext"]
    assert job["containers"][0]["resources"] == worker["containers"][0]["resources"], "A quota requires resources."
    # `kubectl apply` rejects a generated name.
    assert "kubectl create -f upgrade.yaml" in (DEPLOY / "README.md").read_text(encoding="utf-8")
