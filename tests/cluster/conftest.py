"""A throwaway cluster: a CA and bundles in a few milliseconds."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509 import load_pem_x509_certificate

from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.certificates import make_revocation_list
from edgesdk.cluster.pki.credentials import Credentials
from tests.cluster.transport_nodes import Recorder
from tests.cluster.transport_processes import NodeProcess


class Cluster:
    """The operator's folder of a new cluster; ``bundle(i)``, ``credentials(i)`` are of node-i."""

    def __init__(self, folder: Path) -> None:
        self.authority = Authority.create(folder)
        self.folder = folder

    def bundle(self, index: int, **options: Any) -> Path:
        path = self.folder / f"node-{index}.bundle"
        if not path.exists():
            self.authority.add(f"node-{index}", **options)
        return path

    def credentials(self, index: int) -> Credentials:
        return Credentials.load(self.bundle(index))

    def list_of(self, serials: Iterable[int], number: int) -> bytes:
        """A revocation list that the CA has signed, in DER."""
        key = load_pem_private_key((self.folder / "ca.key").read_bytes(), None)
        ca = load_pem_x509_certificate((self.folder / "ca.pem").read_bytes())
        now = datetime.now(timezone.utc)
        assert isinstance(key, EllipticCurvePrivateKey)
        made = make_revocation_list(dict.fromkeys(serials, now), number, ca, key, now)
        return made.public_bytes(Encoding.DER)

    def operator(self) -> Credentials:
        return Credentials.load(self.authority.operator_bundle)


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return Cluster(tmp_path / "cluster")


@pytest.fixture
def start_node() -> Iterator[Callable[..., Recorder]]:
    """Starts transports on loopback, and closes them."""
    with contextlib.ExitStack() as stack:

        def start(credentials: Credentials, *words: Any, **options: Any) -> Recorder:
            made = Recorder(credentials, *words, **options)
            stack.callback(made.transport.close)
            return made

        yield start


@pytest.fixture
def start_process(cluster: Cluster) -> Iterator[Callable[..., NodeProcess]]:
    """Starts nodes as processes by their number, and kills them."""
    with contextlib.ExitStack() as stack:

        def start(index: int, *words: Any, **options: Any) -> NodeProcess:
            node = NodeProcess(cluster.bundle(index), *words, **options)
            stack.callback(node.end)
            return node

        yield start
