"""``python -m tests.chart DIRECTORY``: the chart through Helm itself (`make chart`).

Builds Helm, lints the chart, renders each of `VARIANTS` into the directory, and regenerates the
manifests in examples/kubernetes and the schema of the value ``config``.
The exit status is non-zero on failure.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import yaml

from tests.chart.manifests import CHART, EXAMPLE, SCHEMA, VALUES, config_schema, digest, rejected

HELM = "v4.3.2"
IMAGE = {"image": {"repository": "registry.example/eagle-node"}}
REGISTRY = {"name": "registry.example", "url": "https://harbor.internal:8443"}
ON: dict[str, object] = {"enabled": True}
VARIANTS: Mapping[str, Mapping[str, object]] = {
    "default": {},
    "metrics": {"metrics": ON | {"serviceMonitor": ON, "prometheusRule": ON, "dashboard": ON}},
    "features": {
        "keep": [
            {"name": "hf://org/model", "include": ["*.json"], "tokenSecret": "hub"},
            {"name": "ghcr.io/team/app:1", "nodeSelector": {"a/b": "1"}, "pullSecrets": ["team"]},
        ],
        "preheat": {"pullSecrets": ["team", "other"]},
        "startupTaint": ON,
        "models": ON,
        "containerdStore": ON,
        "podLabels": {"team": "a"},
        "extraEnv": [{"name": "HTTPS_PROXY", "value": "http://proxy.example:3128"}],
    },
    "least": {
        "mirror": {"check": False},
        **dict.fromkeys(("hostLabels", "podConditions", "hostCertificates", "hostDNS"), False),
    },
    "options": {
        "config": {
            "authorization-ttl": 300,
            "parallel-segments": 8,
            "zone": "a",
            "peer-port": 15301,
            "proxy-listen": "::1",
            "registry": [REGISTRY],
        },
        "mirror": {"registries": ["ghcr.io", "docker.io"]},
        "clusterKey": {"existingSecret": "key"},
        "imagePullSecrets": [{"name": "pull"}],
        "seLinuxOptions": {"type": "spc_t"},
        "extraVolumes": [{"name": "ca", "configMap": {"name": "ca"}}],
        "extraVolumeMounts": [{"name": "ca", "mountPath": "/etc/eagle-node/ca"}],
    },
    "bittorrent": {"config": {"transport": "bittorrent"}},
    "k3s": {"mirror": {"runtime": "k3s"}},
    "uninstall": {"mirror": {"action": "uninstall"}},
    "none": {"mirror": {"action": "none"}, "priorityClassName": "", "tolerations": []},
}
"""Chart values by output file name."""
WRONG: Mapping[str, Mapping[str, object]] = {
    "cache-sise": {"config": {"cache-sise": "1G"}},
    "/config/cache-size": {"config": {"cache-size": "large"}},
    "/config/log-level": {"config": {"log-level": "verbose"}},
    "advertise": {"config": {"advertise": "10.0.0.7"}},
    "/config/api-listen": {"config": {"api-listen": "127.0.0.1:15303"}},
    "keep the port 14302": {"config": {"proxy-listen": "127.0.0.1:15302"}},
    "metrics.enabled sets it": {"metrics": ON, "config": {"metrics-listen": "[::]:9000"}},
    "/keep/0": {"keep": [{"image": "nginx"}]},
    "/keep/0/nodeSelector/gpu": {"keep": [{"name": "nginx", "nodeSelector": {"gpu": True}}]},
    "/startupTaint/timeoutSeconds": {"startupTaint": {"timeoutSeconds": "3m"}},
    "mirror.check=true": {"startupTaint": ON, "mirror": {"check": False}},
    "metrics.enabled=true": {"metrics": {"dashboard": ON}},
}
"""Values that the chart refuses, by a part of its message."""


def main(directory: Path) -> int:
    """Check the chart and return the exit status."""
    program = _program()
    directory.mkdir(parents=True, exist_ok=True)
    _write_schema()
    _helm(program, ["lint", "--strict", str(CHART)], IMAGE)
    found = []
    for name, values in VARIANTS.items():
        text = _rendered(program, [], {**IMAGE, **values})
        (directory / f"{name}.yaml").write_text(text)
        documents = [each for each in yaml.safe_load_all(text) if each]
        found += [f"{name}: {each}" for each in rejected(documents)]
    found += [f"not refused: {text}" for text, each in WRONG.items() if text not in _error(each)]
    text = _rendered(program, [], yaml.safe_load(VALUES.read_text()))
    EXAMPLE.write_text(f"# `make chart` makes this file of the Helm chart {digest()}.\n{text}")
    print("\n".join(found) or f"{len(VARIANTS)} variants are valid; {EXAMPLE.name} is written")
    return bool(found)


def _write_schema() -> None:
    schema = json.loads(SCHEMA.read_text())
    schema["properties"]["config"] = config_schema()
    SCHEMA.write_text(json.dumps(schema, indent=2) + "\n")


def _error(values: Mapping[str, object]) -> str:
    command = [str(_program()), "template", str(CHART), "--values", "-"]
    text = json.dumps({**IMAGE, **values})
    return subprocess.run(command, input=text, capture_output=True, text=True).stderr


def _program() -> Path:
    """Helm, built at the first call; Go checks modules against its checksum database."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    directory = cache / "eagle-node-tests" / f"helm-{HELM}"
    if not (directory / "helm").exists():
        print(f"building Helm {HELM} (some minutes) …", flush=True)
        command = ["go", "install", f"helm.sh/helm/v4/cmd/helm@{HELM}"]
        environment = {**os.environ, "GOBIN": str(directory), "CGO_ENABLED": "0"}
        if subprocess.run(command, env=environment).returncode:
            raise SystemExit(f"Helm {HELM} could not be built from its Go module (see above)")
    return directory / "helm"


def _rendered(program: Path, options: Sequence[str], values: Mapping[str, object]) -> str:
    command = ["template", "eagle-node", str(CHART), "--namespace", "eagle-node", *options]
    lines = _helm(program, command, values).splitlines(keepends=True)
    return "".join(line for line in lines if not line.startswith("# Source: ") and line.strip())


def _helm(program: Path, arguments: Sequence[str], values: Mapping[str, object]) -> str:
    command = [str(program), *arguments, "--values", "-"]
    done = subprocess.run(command, input=json.dumps(values), stdout=subprocess.PIPE, text=True)
    if done.returncode:
        raise SystemExit(f"helm {arguments[0]} failed (see above)")
    return done.stdout


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
