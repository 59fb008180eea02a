"""The Helm chart against a real API server and controllers. No pod runs."""

import base64
from contextlib import closing
from secrets import token_urlsafe

import pytest

from edgesdk.fleet.control.manager import managed_streams
from edgesdk.fleet.control.plan_input import problem_and_input
from edgesdk.fleet.providers.sources import kubernetes_jobs, kubernetes_settings
from tests.kubernetes.cluster import CHART, EXAMPLE, SERVER
from tests.waiting import wait_for

INSTALL = ("install", "edgesdk", CHART)
LIMIT = 1 << 20


def test_the_example_installs_and_uninstalling_deletes_its_agents(namespace, tmp_path, monkeypatch):
    values = ("-f", EXAMPLE, "--set", "portal.enabled=true,budget=0,env[0].name=A,env[0].value=b")
    values += ("--set", r"files.hat\.card\.toml=text")
    rendered = namespace.helm("template", "edgesdk", CHART, *values)
    namespace.kubectl("apply", "--dry-run=server", "--validate=strict", "-f", "-", text=rendered)
    assert "viewer:password" not in rendered
    namespace.helm(*INSTALL, *values)
    wait_for(lambda: len(namespace.get("pods")) == 2, "both pods passing the restricted level")
    assert [one["spec"]["clusterIP"] for one in namespace.get("services")] == ["None"]

    (secret,) = namespace.get("secrets", "--field-selector", "metadata.name=edgesdk-fleet")
    for name, data in secret["data"].items():
        (tmp_path / name).write_bytes(base64.b64decode(data))
    problem, given = problem_and_input(tmp_path / "fleet.toml")
    assert len(managed_streams(given, tmp_path / "fleet.toml")) == 2
    namespace.token.write_text(namespace.kubectl("create", "token", "edgesdk"))
    monkeypatch.setenv("KUBECONFIG", str(namespace.write_kubeconfig(SERVER)))
    settings = kubernetes_settings(tmp_path / "kubernetes.json")
    provider = kubernetes_jobs(settings, problem, given.machines, tmp_path / "fleet", None, print)
    with closing(provider):
        pod = namespace.pod(provider.start("small"))
    (files,) = (one["secret"] for one in pod["spec"]["volumes"] if one["name"] == "fleet")
    assert [item["key"] for item in files["items"]] == ["hat.card.toml"], "not the plan file"
    assert {"name": "A", "value": "b"} in pod["spec"]["containers"][0]["env"]
    assert (
        namespace.get("services")[0]["spec"]["selector"].items()
        <= pod["metadata"]["labels"].items()
    )

    namespace.helm("uninstall", "edgesdk")
    wait_for(lambda: not namespace.fleet_objects())
    assert len(namespace.get("persistentvolumeclaims")) == 2, "the results are kept"


def test_a_plan_file_installs_up_to_the_secrets_limit_and_is_refused_beyond(namespace, tmp_path):
    def install(size):
        # Random passwords, because Helm compresses the release into a Secret of its own.
        line = 'cam{0} = "rtsp://viewer:{1}@10.1.{2}.{3}:554/Streaming/Channels/101"\n'
        cameras = (line.format(n, token_urlsafe(12), n // 250, n % 250) for n in range(20_000))
        (tmp_path / "fleet.toml").write_text("".join(cameras)[:size])
        namespace.helm(*INSTALL, "-f", EXAMPLE, "--set-file", f"fleet={tmp_path}/fleet.toml")

    with pytest.raises(AssertionError, match="split the cameras among several releases"):
        install(LIMIT)
    install(LIMIT - 4000)
    assert namespace.get("secrets", "--field-selector", "metadata.name=edgesdk-fleet")


@pytest.mark.parametrize("release", ["1st", "123", "true", "9" * 53, "a.b"])
def test_any_release_name_gives_valid_objects(empty_namespace, release):
    rendered = empty_namespace.helm("template", release, CHART, "-f", EXAMPLE)
    empty_namespace.kubectl("apply", "--dry-run=server", "-f", "-", text=rendered)


@pytest.mark.parametrize(
    ("setting", "error"),
    [
        ("image=", "set image to your own build"),
        ("fleet=", "set fleet to the text of a plan file"),
        ("agents.graceSecond=60", "graceSecond"),
        ("agents.leaseSeconds=0", "leaseSeconds"),
        (r"files.fleet\.toml=x", "fleet.toml"),
    ],
)
def test_invalid_values_are_refused(empty_namespace, setting, error):
    with pytest.raises(AssertionError, match=error):
        empty_namespace.helm(*INSTALL, "-f", EXAMPLE, "--set", setting)
