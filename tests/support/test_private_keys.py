"""Private keys are recognised in every usual format and wrapping, and nothing else is."""

import base64
import bz2
import gzip
import io
import json
import lzma
import random
import tarfile
import zipfile
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    pkcs12,
)

from edgesdk.cluster.pki.authority import Authority
from edgesdk.support import private_keys
from edgesdk.support.private_keys import holds_private_key

KEYS = {
    "p256": ec.generate_private_key(ec.SECP256R1()),
    "p521": ec.generate_private_key(ec.SECP521R1()),
    "rsa": rsa.generate_private_key(65537, 2048),
    "ed25519": ed25519.Ed25519PrivateKey.generate(),
}
PEM = KEYS["p256"].private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
DER = KEYS["p256"].private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())


def zipped(data):
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("first", b"harmless")
        archive.writestr("second", data)
    return out.getvalue()


def tarred(data):
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w:gz") as archive:
        info = tarfile.TarInfo("pool/backup")
        info.size = len(data)
        archive.addfile(info, io.BytesIO(data))
    return out.getvalue()


WRAPPINGS = {
    "plain": lambda data: data,
    "zip": zipped,
    "tar.gz": tarred,
    "gzip": gzip.compress,
    "bzip2": bz2.compress,
    "xz": lzma.compress,
    "nested": lambda data: zipped(tarred(gzip.compress(data))),
    "kubernetes secret": lambda data: b"data:\n  tls.key: " + base64.b64encode(data) + b"\n",
    "base64 lines": base64.encodebytes,
    "across windows": lambda data: bytes((1 << 20) - 20) + data,
}


@pytest.mark.parametrize("name", KEYS)
def test_every_serialisation_of_a_key_is_recognised(name):
    key, password = KEYS[name], BestAvailableEncryption(b"password")
    forms = [
        key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()),
        pkcs12.serialize_key_and_certificates(b"", key, None, None, password),
        pkcs12.serialize_key_and_certificates(b"", key, None, None, NoEncryption()),
    ]
    for encoding in Encoding.PEM, Encoding.DER:
        forms.append(key.private_bytes(encoding, PrivateFormat.PKCS8, NoEncryption()))
        forms.append(key.private_bytes(encoding, PrivateFormat.PKCS8, password))
        if name != "ed25519":
            traditional = PrivateFormat.TraditionalOpenSSL
            forms.append(key.private_bytes(encoding, traditional, NoEncryption()))
    assert [holds_private_key(form) for form in forms] == [True] * len(forms)


@pytest.mark.parametrize("wrapping", WRAPPINGS)
def test_a_wrapped_key_is_recognised_and_other_content_is_not(wrapping):
    wrap = WRAPPINGS[wrapping]
    assert holds_private_key(wrap(PEM))
    assert holds_private_key(wrap(DER))
    assert not holds_private_key(wrap(random.Random(1).randbytes(5000)))


@pytest.mark.parametrize(
    "data",
    [
        PEM.replace(b"\n", b"\r\n"),
        PEM.decode().encode("utf-16"),
        PEM.replace(b"\n", b" "),
        b"".join(PEM.splitlines(keepends=True)[1:-1]),
        json.dumps({"private_key": PEM.decode()}).encode(),
        b"KEY = (\n" + b"".join(b'    "%s\\n"\n' % line for line in PEM.splitlines()) + b")",
        json.dumps({"kty": "EC", "x": "a" * 43, "d": "b" * 43}).encode(),
        b"PuTTY-User-Key-File-3: ssh-ed25519\nPublic-Lines: 1\nAAAA\nPrivate-Lines: 1\nAAAA\n",
    ],
    ids=range(8),
)
def test_a_key_in_text_is_recognised(data):
    assert holds_private_key(data)


def test_public_material_and_code_that_mentions_keys_are_not_keys(tmp_path):
    folder = Authority.create(tmp_path / "ca", "site").folder
    with_keys = {file.name for file in folder.iterdir() if holds_private_key(file.read_bytes())}
    assert with_keys == {"ca.key", "operator.bundle"}
    harmless = [
        Path(private_keys.__file__).read_bytes(),
        b'if text.startswith("-----BEGIN PRIVATE KEY-----"):\n    raise ValueError(text)\n',
        json.dumps({"kty": "EC", "x": "a" * 43}).encode(),
        b"PK\x03\x04 not an archive",
        gzip.compress(b"truncated" * 100)[:20],
        b"",
    ]
    for key in KEYS.values():
        for encoding in Encoding.PEM, Encoding.DER:
            public = key.public_key()
            harmless.append(public.public_bytes(encoding, PublicFormat.SubjectPublicKeyInfo))
    assert not any(map(holds_private_key, harmless))


def test_an_archive_that_is_nested_too_deeply_to_check_counts_as_a_key():
    data = b"harmless"
    for _ in range(20):
        data = gzip.compress(data)
    assert holds_private_key(data)
