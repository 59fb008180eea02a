"""The manager's cost per machine on Kubernetes, for the CAM2 paper's 5,310 cameras and ten times
as many. The API server, etcd and the Job controller are real; pods and agents are simulated.

usage: .ci/kubernetes api python benchmarks/kubernetes_scale.py [--factors 1,10]

Each size runs in a new process, which applies the plan, checks the fleet five times and terminates
it. This process marks the pods as running. The simulated agents answer inside the manager's
process, without TLS, and their CPU time is subtracted. Planning is not included. Exits with 1 if a
figure per machine is more than 1.5 times that of the smallest fleet.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx2
from lightkube import ApiError, Client, KubeConfig
from lightkube.resources.core_v1 import Pod

from edgesdk.fleet.control.budget import Account
from edgesdk.fleet.control.fleet import FleetController
from edgesdk.fleet.control.manager import manage_fleet, release_machines
from edgesdk.fleet.control.state import ManagedStream
from edgesdk.fleet.providers.kubernetes.objects import FLEET_LABEL, KubernetesSettings, pod_shapes
from edgesdk.fleet.providers.kubernetes.provider import KubernetesJobs
from edgesdk.planner import Plan, Problem, solve
from edgesdk.planner.cam2 import builtin_scenarios, scenario_problem

CHECKS = 5
PER_MACHINE = ("apply CPU ms", "check CPU ms", "stop CPU ms", "memory kB", "API requests")


def kubeconfig() -> str:
    if "EDGESDK_TEST_CLUSTER" not in os.environ:
        sys.exit(__doc__)
    return f"{os.environ['EDGESDK_TEST_CLUSTER']}/kubeconfig"


def run_pods() -> None:
    """Reports each new pod as running, as a kubelet would."""
    client = Client(KubeConfig.from_file(kubeconfig()))
    agent = {"name": "agent", "image": "", "imageID": "", "restartCount": 0, "ready": True}
    agent |= {"started": True, "state": {"running": {}}}
    changes = client.watch(Pod, labels={FLEET_LABEL: None}, resource_version="0")
    for number, (action, pod) in enumerate(changes):
        if action == "ADDED" and pod.metadata and pod.metadata.name:
            ip = f"10.88.{1 + number // 250}.{1 + number % 250}"
            status = {"phase": "Running", "podIP": ip, "containerStatuses": [agent]}
            with suppress(ApiError):
                client.patch(Pod.Status, pod.metadata.name, {"status": status})


class SimulatedAgents:
    """Agents that use what the plan expects, and analyse each stream at 1 frame per second."""

    def __init__(self, problem: Problem) -> None:
        self._needs = {one.name: one.needs for one in problem.classes}
        self._apps: dict[tuple[str, int], dict[str, Any]] = {}
        self._lock = threading.Lock()
        self.cpu_s = self.ahead_s = 0.0

    def ask(self, address: tuple[str, int], verb: str, body: Any) -> Any:
        began = time.thread_time()
        if verb == "assign":
            self._apps[address] = body["apps"]
        answer = self._status(self._apps.get(address, {})) if verb == "status" else {}
        with self._lock:
            self.cpu_s += time.thread_time() - began
        return answer

    def _status(self, apps: dict[str, Any]) -> dict[str, Any]:
        seconds = time.monotonic() + self.ahead_s
        frames = {"camera_state": "streaming", "captured": int(seconds), "ok": int(seconds)}
        streams = [{"app": a, "camera": c, **frames} for a in apps for c in apps[a]["cameras"]]
        cpu, memory = (sum(self._needs[s["app"]][i] for s in streams) for i in (0, 1))
        used = {"cpu_seconds": cpu / 1e6 * seconds, "memory": memory * 1000}
        texts = dict.fromkeys(("node", "version", "cluster", "address", "certificate_expires"), "")
        machine = {"cores": 4, "memory_total": 0, **used}
        return {**texts, "number": 1, "seconds": seconds, "streams": streams, "machine": machine}


def planned(factor: int) -> tuple[Problem, Plan]:
    """Returns the paper's third scenario at the default utilisation, *factor* times over."""
    problem = scenario_problem(builtin_scenarios(), "3", target_ppm=700_000)
    plan = solve(problem, clock=time.monotonic, seconds=2)
    classes = tuple(replace(one, count=one.count * factor) for one in problem.classes)
    machines = [replace(m, id=f"{m.id}.{i}") for i in range(factor) for m in plan.machines]
    return replace(problem, classes=classes), replace(plan, machines=tuple(machines))


def resident_kb() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize() // 1000


def measure(factor: int, folder: Path) -> dict[str, float]:
    problem, plan = planned(factor)
    requests: Counter[str] = Counter()
    send = httpx2.Client.send

    def counted(client: httpx2.Client, request: httpx2.Request, **options: Any) -> Any:
        requests[request.method] += 1
        return send(client, request, **options)

    httpx2.Client.send = counted  # type: ignore[method-assign]
    agents = SimulatedAgents(problem)
    memory_kb, began_s, marks = resident_kb(), time.monotonic(), [time.process_time()]

    def mark() -> None:
        marks.append(time.process_time() - agents.cpu_s)

    streams = [
        ManagedStream(one.name, f"camera-{index}-{i}", "synthetic:", "app:app", 1.0)
        for index, one in enumerate(problem.classes)
        for i in range(one.count)
    ]
    gated = {"schedulingGates": [{"name": "edgesdk/simulated"}]}  # there is no node
    settings = KubernetesSettings(image="simulated", kubeconfig=kubeconfig(), pod=gated)
    provider = KubernetesJobs(settings, pod_shapes(problem), folder, ask=lambda host, body: {})
    with closing(provider):
        account, stop = Account(folder / "account.json", 1e6), threading.Event()
        fleet = FleetController(problem, streams, provider, agents.ask, account)
        manage_fleet(
            fleet, plan, 10.0, None, stop, len, changed=provider.changed, on_settled=stop.set
        )
        mark()
        apply_s = time.monotonic() - began_s
        for _ in range(CHECKS):
            agents.ahead_s += 10
            fleet.step(time.monotonic() + agents.ahead_s)
        mark()
        assert fleet.settled and not fleet.losses and len(fleet.machines) == len(plan.machines)  # noqa: PT018
        memory_kb = resident_kb() - memory_kb
        while requests["PATCH"] < len(plan.machines):  # the start deadlines are being lifted
            time.sleep(0.2)
        release_machines(provider, account, len)
        assert provider.wait_until_stopped(200)
        mark()
    machines = len(plan.machines)
    cpu_ms = [1000 * (b - a) for a, b in zip(marks, marks[1:], strict=False)]  # noqa: RUF007
    totals = cpu_ms[0], cpu_ms[1] / CHECKS, cpu_ms[2], memory_kb, requests.total()
    each = {name: total / machines for name, total in zip(PER_MACHINE, totals, strict=True)}
    return {"cameras": len(streams), "machines": machines, "apply s": apply_s, **each}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--factors", default="1,10")
    parser.add_argument("--measure", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    kubeconfig()
    if options.measure:
        with tempfile.TemporaryDirectory() as folder:
            print(json.dumps(measure(options.measure, Path(folder))))
        return 0
    threading.Thread(target=run_pods, daemon=True).start()
    rows = [
        json.loads(subprocess.check_output([sys.executable, __file__, "--measure", factor]))
        for factor in options.factors.split(",")
    ]
    print("simulated pods; the last five columns are per machine")
    print("".join(f"{name:>14}" for name in rows[0]))
    for row in rows:
        print("".join(f"{round(value, 2):>14}" for value in row.values()))
    return int(any(row[name] > 1.5 * rows[0][name] for row in rows for name in PER_MACHINE))


if __name__ == "__main__":
    sys.exit(main())
