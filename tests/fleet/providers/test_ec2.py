"""libcloud's real EC2 driver against a mock of the EC2 Query API (2016-11-15) on loopback."""

import base64
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qsl, urlsplit

import pytest
from libcloud.compute.drivers.ec2 import NAMESPACE

from edgesdk.cluster.pki.authority import Authority
from edgesdk.errors import ProviderError
from edgesdk.fleet.providers.cloud.driver import driver_from_environment
from edgesdk.fleet.providers.cloud.ec2 import Ec2Access
from edgesdk.fleet.providers.cloud.provider import CloudMachines, Wheel, open_driver

WHEELS = ",".join(
    f"https://host/edgesdk-0.1.0-cp310-abi3-linux_{machine}.whl#sha256={'0' * 64}"
    for machine in ("x86_64", "aarch64")
)
TYPES = ("c5.xlarge", "c6g.large", "g4dn.xlarge")


def xml(**values):
    return "".join(f"<{name}>{value}</{name}>" for name, value in values.items())


class MockEc2(BaseHTTPRequestHandler):
    def do_GET(self):
        query = dict(parse_qsl(urlsplit(self.path).query))
        self.server.requests.append(query | {"token": self.headers["X-Amz-Security-Token"]})
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f'<Response xmlns="{NAMESPACE}">{self.answer(query)}</Response>'.encode())

    def answer(self, query):
        action, instances, images = query["Action"], self.server.instances, self.server.images
        if action == "RunInstances":
            instances[query["TagSpecification.1.Tag.1.Value"]] = "running"
            return self.instances(list(instances)[-1:])
        if action == "TerminateInstances":
            instances[query["InstanceId.1"]] = "terminated"
            return xml(name="shutting-down")
        if action == "DescribeInstances":
            return xml(reservationSet=xml(item=self.instances(instances)))
        if action == "DescribeImages" and (image := query["ImageId.1"]) in images:
            return xml(imagesSet=xml(item=xml(imageId=image, architecture=images[image])))
        if action == "DescribeSecurityGroups" and {"sg-1", "agents"} & set(query.values()):
            return xml(securityGroupInfo=xml(item=xml(groupId="sg-1", groupName="agents")))
        return {
            "DescribeSubnets": xml(subnetSet=xml(item=xml(subnetId="subnet-1", vpcId="vpc-1"))),
            "DescribeKeyPairs": xml(keySet=xml(item=xml(keyName="ops", keyFingerprint="1f"))),
        }.get(action, "")

    def instances(self, names):
        items = (
            xml(
                instanceId=name,
                instanceState=xml(name=self.server.instances[name]),
                launchTime="2026-01-01T00:00:00.000Z",
                tagSet=xml(item=xml(key="Name", value=name)),
            )
            for name in names
        )
        return xml(instancesSet="".join(xml(item=item) for item in items))

    def log_message(self, *_):
        pass


@pytest.fixture
def ec2(monkeypatch):
    with HTTPServer(("127.0.0.1", 0), MockEc2) as server:
        server.requests, server.instances = [], {}
        server.images = {"ami-x86": "x86_64", "ami-arm": "arm64"}
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        monkeypatch.delenv("EDGESDK_CLOUD_KEY", raising=False)
        monkeypatch.setenv("AWS_ENDPOINT_URL_EC2", f"http://127.0.0.1:{server.server_port}")
        for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN"):
            monkeypatch.setenv(f"AWS_{name}", f"mock-{name}")
        yield server
        server.shutdown()


@pytest.fixture
def provider(ec2, tmp_path):
    authority = Authority.create(tmp_path / "ca", "test")
    return lambda image="ami-x86,ami-arm", **access: CloudMachines(
        driver_from_environment("ec2", "us-east-1"),
        kinds={name: name for name in TYPES},
        image=image,
        authority=authority,
        wheel=Wheel.parse_all(WHEELS),
        folder=tmp_path,
        access=Ec2Access(**access),
    )


@pytest.mark.parametrize(
    ("access", "expected"),
    [
        ({"security_groups": ("sg-1",)}, {"SecurityGroup.1": "agents"}),
        (
            {"subnet": "subnet-1", "security_groups": ("agents",), "key_pair": "ops"},
            {"SubnetId": "subnet-1", "SecurityGroupId.1": "sg-1", "KeyName": "ops"},
        ),
    ],
)
def test_a_launch_names_its_network_and_terminates_on_shutdown(ec2, provider, access, expected):
    provider(**access).start("c5.xlarge")
    expected |= {"InstanceInitiatedShutdownBehavior": "terminate", "token": "mock-SESSION_TOKEN"}
    assert expected.items() <= ec2.requests[-1].items()


@pytest.mark.parametrize(
    ("kind", "image", "package"),
    [
        ("c5.xlarge", "ami-x86", "x86_64.whl[cluster,openvino,onnx]"),
        ("c6g.large", "ami-arm", "aarch64.whl[cluster,openvino,onnx]"),
        ("g4dn.xlarge", "ami-x86", "x86_64.whl[cluster,openvino,cuda]"),
    ],
)
def test_each_type_gets_software_for_its_hardware(ec2, provider, kind, image, package):
    provider().start(kind)
    assert ec2.requests[-1]["ImageId"] == image
    assert package in base64.b64decode(ec2.requests[-1]["UserData"]).decode()


def test_errors_are_found_before_anything_is_launched(ec2, provider):
    with pytest.raises(ProviderError, match="no image 'ami-typo'"):
        provider("ami-typo")
    with pytest.raises(ProviderError, match="no key pair 'typo'; this region has: ops"):
        provider(key_pair="typo")
    with pytest.raises(ProviderError, match="no security group 'typo' in the subnet's VPC"):
        provider(subnet="subnet-1", security_groups=("typo",))
    with pytest.raises(ProviderError, match=r"c6g.large needs .* arm64"):
        provider("ami-x86").start("c6g.large")
    assert not ec2.instances


def test_instances_are_terminated_when_stopped_and_after_their_image_is_gone(ec2, provider):
    first = provider()
    stopped, running = first.start("c5.xlarge"), first.start("c5.xlarge")
    ec2.instances[stopped] = "stopped"
    assert first.hosts()[stopped].state == "gone"
    ec2.images.clear()
    provider().stop(running)
    assert set(ec2.instances.values()) == {"terminated"}


@pytest.mark.parametrize("name", ["gce", "azure", "azure_arm", "digitalocean", "linode", "vultr"])
def test_other_clouds_are_pointed_to_kubernetes_before_credentials_are_needed(name):
    with pytest.raises(ProviderError, match="--provider kubernetes"):
        open_driver(name, "", "", None)
