"""TLS with a private CA, against a real Mosquitto."""

import os
import shutil
import socket
import subprocess
from datetime import datetime, timezone

import pytest

from edgesdk.cluster.pki.certificates import make_authority, make_key, make_node_certificate
from edgesdk.cluster.pki.credentials import CertificateSubject, key_pem, pem
from edgesdk.errors import UsageError
from edgesdk.integrations.home_assistant.publisher import HomeAssistant
from edgesdk.sinks.mqtt import MqttSink
from edgesdk.support.listen import free_port
from edgesdk.support.snapshot import NodeSnapshot
from tests.waiting import PATIENCE, wait_for

RECORD = {"id": "1", "app": "people", "camera": "door"}


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    """Yields the CA's file, a port with TLS and one without."""
    program = shutil.which("mosquitto", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip("mosquitto is not installed")
    folder, port, now = tmp_path_factory.mktemp("tls"), free_port(2), datetime.now(timezone.utc)
    ca_key, key = make_key(), make_key()
    ca, subject = make_authority(ca_key, "home", now), CertificateSubject("127.0.0.1", 1, "node")
    certificate = make_node_certificate(subject, key.public_key(), ca, ca_key, now, 1)
    (folder / "ca.pem").write_bytes(pem(ca))
    (folder / "own.pem").write_bytes(pem(certificate) + key_pem(key))
    (folder / "conf").write_text(
        f"user root\nallow_anonymous true\nlistener {port + 1} 127.0.0.1\n"
        f"listener {port} 127.0.0.1\ncertfile own.pem\nkeyfile own.pem\n"
    )

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(
        [program, "-c", "conf"], cwd=folder, stderr=subprocess.DEVNULL
    ) as running:
        try:
            wait_for(listens, "the broker")
            yield folder / "ca.pem", port, port + 1
        finally:
            running.kill()


def snapshot():
    return NodeSnapshot(name="pi", version="1", seconds=1, ready=True)


@pytest.mark.slow
def test_a_private_ca_is_trusted(broker, tmp_path):
    ca, port, _ = broker
    url = f"mqtts://127.0.0.1:{port}"
    publisher = HomeAssistant(url, "pi", snapshot, authorities=ca)
    sink = MqttSink(url, outbox=tmp_path / "outbox", authorities=ca)
    publisher.start()
    sink.start()
    sink.put(RECORD)
    assert sink.flush(PATIENCE)
    wait_for(lambda: not publisher.problem())
    publisher.close()
    sink.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("url", "has_ca", "cause"),
    [
        ("mqtts://127.0.0.1:{tls}", False, "for a private CA, set"),
        ("mqtts://localhost:{tls}", True, "certificate was rejected (Hostname mismatch"),
        ("mqtts://127.0.0.1:{plain}", True, "has no TLS, use mqtt://"),
        ("mqtt://127.0.0.1:{tls}", False, "needs TLS, use mqtts://"),
    ],
)
def test_a_tls_failure_is_named(broker, tmp_path, url, has_ca, cause):
    url, ca = url.format(tls=broker[1], plain=broker[2]), broker[0] if has_ca else None
    publisher = HomeAssistant(url, "pi", snapshot, authorities=ca)
    sink = MqttSink(url, outbox=tmp_path / "outbox", authorities=ca)
    publisher.start()
    sink.start()
    sink.put(RECORD)
    wait_for(lambda: cause in publisher.problem())
    wait_for(lambda: cause in str(sink.stats()))
    publisher.close()
    sink.close(0)


@pytest.mark.parametrize(
    ("url", "file", "cause"),
    [
        ("mqtts://broker", "/nowhere.pem", "No such file"),
        ("mqtts://broker", __file__, "has no certificate"),
        ("mqtt://broker", __file__, "needs an mqtts:// URL"),
    ],
)
def test_an_unusable_ca_file_is_an_error_at_the_start(url, file, cause):
    with pytest.raises(UsageError, match=cause):
        HomeAssistant(url, "pi", snapshot, authorities=file)
