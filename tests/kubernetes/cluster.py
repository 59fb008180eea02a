"""An administrator's access to the test cluster."""

import json
import os
import subprocess
from pathlib import Path

from tests.waiting import wait_for

CHART = Path(__file__).parents[2] / "deploy" / "helm" / "edgesdk"
EXAMPLE = CHART.with_name("example-fleet.yaml")
NODE = "10.88.0.1"
SERVER = f"https://{NODE}:6443"


def cluster_file(name):
    return str(Path(os.environ["EDGESDK_TEST_CLUSTER"]) / name)


def run(program, *words, text=None):
    """Returns the output of kubectl or helm, or fails with its error."""
    command = [program, "--kubeconfig", cluster_file("kubeconfig"), *map(str, words)]
    environment = os.environ | {"GOGC": "1000"}  # Go's collector takes a fifth of a short run
    done = subprocess.run(
        command, input=text, capture_output=True, text=True, timeout=200, env=environment
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def kubectl(*words, text=None):
    return run("kubectl", *words, text=text)


class Namespace:
    def __init__(self, name, folder):
        self.name, self.folder, self.token = name, folder, folder / "token"
        metadata = {"name": name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        manifest = {"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}
        kubectl("create", "--validate=false", "-f", "-", text=json.dumps(manifest))
        wait_for(lambda: self.get("serviceaccounts"))

    def kubectl(self, *words, text=None):
        return kubectl("-n", self.name, *words, text=text)

    def helm(self, *words):
        return run("helm", "-n", self.name, *words)

    def get(self, kinds, *words):
        return json.loads(self.kubectl("get", kinds, "-o", "json", *words))["items"]

    def fleet_objects(self, kinds="jobs,pods,secrets"):
        """Returns ``Kind/name`` of what any fleet has created."""
        found = self.get(kinds, "-l", "edgesdk/fleet")
        return sorted(f"{one['kind']}/{one['metadata']['name']}" for one in found)

    def pod(self, machine):
        return wait_for(lambda: self.get("pods", "-l", f"edgesdk/machine={machine}"))[0]

    def install_role(self):
        """Installs the chart's Role and Service, and returns a kubeconfig with that Role."""
        only = ("-s", "templates/rbac.yaml", "-s", "templates/service.yaml")
        rendered = self.helm("template", "edgesdk", CHART, "-f", EXAMPLE, *only)
        self.kubectl("apply", "-f", "-", text=rendered)
        self.token.write_text(self.kubectl("create", "token", "edgesdk"))
        return self.write_kubeconfig(SERVER)

    def write_kubeconfig(self, server):
        cluster = {"server": server, "certificate-authority": cluster_file("api.crt")}
        context = {"cluster": "test", "user": "manager", "namespace": self.name}
        config = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": context}],
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "manager", "user": {"tokenFile": str(self.token)}}],
        }
        file = self.folder / f"kubeconfig-{server.rpartition(':')[2]}"
        file.write_text(json.dumps(config))
        return file
