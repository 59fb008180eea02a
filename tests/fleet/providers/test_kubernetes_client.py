"""Kubeconfig files, TLS and API errors, against a mock API server on loopback.

Its errors follow k8s.io/apimachinery/pkg/api/errors.
"""

import base64
import json
import os
import select
import socket
import ssl
import subprocess
import sys
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from edgesdk.fleet.providers.kubernetes.api import KubernetesApi, KubernetesError

JOB = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "job"}}
REPLY = """
def reply(status):
    request = json.loads(os.environ["KUBERNETES_EXEC_INFO"])
    print(json.dumps(request | {"status": status}))
"""


class Handler(BaseHTTPRequestHandler):
    def respond(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        certificate = getattr(self.connection, "getpeercert", dict)()
        self.server.requests.append((self.path, self.headers["Authorization"], bool(certificate)))
        code, reason = self.server.failures.pop(0) if self.server.failures else (200, "")
        status = {"kind": "Status", "code": code, "reason": reason, "message": "injected"}
        self.send_response(code)
        self.end_headers()
        body = json.dumps(JOB if code == 200 else status)
        self.wfile.write(b"<html>a proxy's page</html>" if reason is None else body.encode())

    do_GET = do_POST = do_PATCH = do_DELETE = respond

    def do_CONNECT(self):
        self.server.requests.append(self.path)
        with socket.create_connection(("127.0.0.1", self.server.target)) as upstream:
            self.send_response(200)
            self.end_headers()
            peers = {self.connection: upstream, upstream: self.connection}
            while data := (source := select.select(peers, [], [])[0][0]).recv(65536):
                peers[source].sendall(data)

    def log_message(self, *arguments):
        pass


@pytest.fixture
def serve(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    servers = []

    def start(context=None):
        server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        server.requests, server.failures, server.handle_error = [], [], lambda *_: None
        server.url = f"http{'s' if context else ''}://127.0.0.1:{server.server_port}"
        if context:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        servers.append(server)
        return server

    yield start
    for server in servers:
        server.shutdown()
        server.server_close()


@pytest.fixture
def tls_server(serve, tmp_path):
    """Has a certificate for api.test only, from a CA without a key usage extension."""

    def openssl(arguments):
        subprocess.run(["openssl", *arguments.split()], cwd=tmp_path, check=True)

    key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    (tmp_path / "leaf.cnf").write_text("subjectAltName=DNS:api.test")
    for name in ("ca", "other"):
        openssl(f"req -x509 {key} -subj /CN={name} -keyout {name}.key -out {name}.crt")
    openssl(f"req {key} -subj /CN=leaf -keyout leaf.key -out leaf.csr")
    openssl("x509 -req -in leaf.csr -CA ca.crt -CAkey ca.key -set_serial 2 -extfile leaf.cnf -out leaf.crt")  # fmt: skip # noqa: E501
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "leaf.crt", tmp_path / "leaf.key")
    context.load_verify_locations(tmp_path / "ca.crt")
    context.verify_mode = ssl.CERT_OPTIONAL
    server = serve(context)
    server.entry = {"server": server.url, "certificate-authority": "ca.crt"}
    server.entry["tls-server-name"] = "api.test"
    return server


def connect(folder, cluster, user=None):
    document = {
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": user or {"token": "s3cret"}}],
    }
    (folder / "kubeconfig").write_text(json.dumps(document))
    return closing(KubernetesApi(str(folder / "kubeconfig")))


def plugin(folder, program, **keys):
    (folder / "plugin").write_text(f"#!{sys.executable}\nimport json, os, sys\n{REPLY}\n{program}")
    (folder / "plugin").chmod(0o700)
    version = "client.authentication.k8s.io/v1"
    return {"exec": {"apiVersion": version, "command": "./plugin", "env": None} | keys}


@pytest.mark.slow
def test_a_ca_without_key_usage_is_accepted_and_still_verified(tls_server, tmp_path):
    with connect(tmp_path, tls_server.entry) as api:
        assert api.get("Job", "job") == JOB
    for wrong in ({"certificate-authority": "other.crt"}, {"tls-server-name": ""}):
        with (
            connect(tmp_path, tls_server.entry | wrong) as api,
            pytest.raises(KubernetesError, match="CERTIFICATE_VERIFY_FAILED"),
        ):
            api.get("Job", "job")


def test_the_proxy_and_the_server_name_apply_together(tls_server, serve, tmp_path):
    proxy = serve()
    proxy.target = tls_server.server_port
    entry = tls_server.entry | {"server": "https://cluster.invalid:6443", "proxy-url": proxy.url}
    with connect(tmp_path, entry) as api:
        assert api.get("Job", "job") == JOB
    assert proxy.requests == ["cluster.invalid:6443"]


@pytest.mark.slow
def test_client_certificates_come_from_files_data_or_a_plugin(tls_server, tmp_path):
    certificate, key = ((tmp_path / f"leaf.{end}").read_bytes() for end in ("crt", "key"))
    status = {"clientCertificateData": certificate.decode(), "clientKeyData": key.decode()}
    for user in (
        {"client-certificate": "leaf.crt", "client-key": "leaf.key"},
        {
            "client-certificate-data": base64.encodebytes(certificate).decode(),
            "client-key-data": base64.b64encode(key).decode(),
        },
        plugin(tmp_path, f"reply({status!r})"),
    ):
        with connect(tmp_path, tls_server.entry, user) as api:
            api.get("Job", "job")
        assert tls_server.requests.pop()[1:] == (None, True)


@pytest.mark.slow
def test_a_plugin_gets_the_cluster_and_runs_again_when_its_token_is_refused(serve, tmp_path):
    server = serve()
    program = """
spec = json.loads(os.environ["KUBERNETES_EXEC_INFO"])["spec"]
token = f"{spec['cluster']['server']},{spec['interactive']},{os.environ['A']},{os.getpid()}"
reply({"token": token})
"""
    user = plugin(tmp_path, program, provideClusterInfo=True, env=[{"name": "A", "value": "b"}])
    server.failures = [(401, "Unauthorized")]
    with connect(tmp_path, {"server": server.url}, user) as api:
        api.get("Job", "job")
    first, second = (authorization for _, authorization, _ in server.requests)
    assert first != second
    assert second.startswith(f"Bearer {server.url},False,b,")


@pytest.mark.parametrize(
    ("program", "keys", "message"),
    [
        ("sys.exit('sign in first')", {}, "returned 1. sign in first"),
        ("print('s3cret')", {}, "failed to decode"),
        ("", {"command": "absent-plugin", "installHint": "get it here"}, "get it here"),
    ],
)
def test_a_plugin_that_fails_is_named(tmp_path, program, keys, message):
    with pytest.raises(KubernetesError, match=f"credential plugin .*{message}") as raised:
        connect(tmp_path, {"server": "http://127.0.0.1:1"}, plugin(tmp_path, program, **keys))
    assert "s3cret" not in str(raised.value)


def test_a_plugin_that_fails_in_a_terminal_is_named(tmp_path, monkeypatch):
    user = plugin(tmp_path, "sys.exit('sign in first')")
    controller, device = os.openpty()
    with open(controller, "rb", 0) as screen, open(device, "w") as terminal:
        with monkeypatch.context() as patch:
            for stream in "stdin", "stdout", "stderr":
                patch.setattr(sys, stream, terminal)
            with pytest.raises(KubernetesError, match=r"credential plugin \./plugin has failed"):
                connect(tmp_path, {"server": "http://127.0.0.1:1"}, user)
        assert screen.read(7) == b"sign in"


def test_empty_and_leftover_keys_are_read_as_kubectl_does(serve, tmp_path):
    server = serve()
    (tmp_path / "token").write_text("new")
    user = {"token": "old", "tokenFile": "token", "client-certificate": "", "username": "admin"}
    with connect(tmp_path, {"server": server.url, "proxy-url": None}, user) as api:
        api.get("Job", "job")
    assert server.requests[0][1] == "Bearer new"


@pytest.mark.parametrize(
    "text",
    [
        "users: [{name: u, user: {token: s3cret}",
        "- s3cret",
        "current-context: x\ncontexts: [{name: x, token: s3cret}]",
        "current-context: x\ncontexts: [{name: x, context: {cluster: c, user: u}}]\n"
        "clusters: [{name: c, cluster: {server: a}}]\nusers: [{name: u, token: s3cret}]",
        "users: [{token: s3cret}, {token: s3cret}]",
        "",
    ],
)
def test_a_damaged_file_is_not_quoted(tmp_path, text):
    (tmp_path / "kubeconfig").write_text(text)
    with pytest.raises(KubernetesError, match="cannot use") as raised:
        KubernetesApi(str(tmp_path / "kubeconfig"))
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    ("cluster", "user", "message"),
    [
        ({}, {"token": "s3cret", "as": "viewer"}, "as in the user 'test' is not supported"),
        ({}, {"auth-provider": {"name": "oidc"}}, "auth-provider in the user"),
        ({}, {"client-key-data": "s3cret!"}, "padding"),
        ({"proxy-url": "ftp://me:s3cret@proxy"}, None, "scheme for proxy URL"),
        ({"certificate-authority": "absent.crt"}, None, r"absent\.crt"),
    ],
)
def test_a_key_that_cannot_be_used_is_refused_by_name(tmp_path, cluster, user, message):
    with pytest.raises(KubernetesError, match=message) as raised:
        connect(tmp_path, {"server": "https://127.0.0.1:1"} | cluster, user)
    assert "s3cret" not in str(raised.value)


def test_the_files_in_kubeconfig_are_merged_and_the_first_definition_wins(
    serve, tmp_path, monkeypatch
):
    server = serve()
    context = {"cluster": "c", "user": "u", "namespace": "cameras"}
    documents = {
        "a/config": {"current-context": "x", "clusters": None},
        "b/config": {"users": [{"name": "u", "user": {"tokenFile": "token"}}]},
        "c/config": {
            "current-context": "unused",
            "contexts": [{"name": "x", "context": context}],
            "clusters": [{"name": "c", "cluster": {"server": server.url}}],
            "users": [{"name": "u", "user": {"token": "unused"}}],
        },
    }
    for name, document in documents.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(json.dumps(document))
    (tmp_path / "empty").touch()
    (tmp_path / "b/token").write_text("from-b\n")
    monkeypatch.setenv(
        "KUBECONFIG", ":".join(f"{tmp_path}/{n}" for n in ("absent", "empty", *documents))
    )
    with closing(KubernetesApi()) as api:
        api.get("Job", "job")
    assert server.requests == [
        ("/apis/batch/v1/namespaces/cameras/jobs/job", "Bearer from-b", False)
    ]


def test_only_already_exists_means_that_an_object_was_created(serve, tmp_path):
    server = serve()
    with connect(tmp_path, {"server": server.url}) as api:
        server.failures = [(409, "AlreadyExists")]
        assert api.create(JOB) is None
        server.failures = [(409, "Conflict")] * 3
        assert api.create(JOB) == JOB
        server.failures = [(409, "Conflict")] * 4
        with pytest.raises(KubernetesError) as raised:
            api.create(JOB)
    assert not raised.value.is_refusal


@pytest.mark.parametrize("failure", [(404, None), (404, ""), (500, "Forbidden")])
def test_only_not_found_means_that_an_object_is_gone(serve, tmp_path, failure):
    server = serve()
    server.failures = [(404, "NotFound"), failure]
    with connect(tmp_path, {"server": server.url}) as api:
        api.delete("Job", "job")
        with pytest.raises(KubernetesError) as raised:
            api.delete("Job", "job")
    assert raised.value.is_refusal
    assert len(server.requests) == 2
