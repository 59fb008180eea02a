"""Real nodes for the tests of clients."""

import contextlib
import json
from pathlib import Path

import edgesdk as edge
from edgesdk.cluster.pki.authority import Authority
from edgesdk.models import ModelRegistry
from edgesdk.support.listen import free_port
from tests.integrations.clients.reference_client import ReferenceClient


class Site:
    """A cluster of nodes in this process."""

    def __init__(self, folder):
        self.folder, self.authority = folder, Authority.create(folder / "ca")
        self.closing = contextlib.ExitStack()
        self.nodes, self.addresses = {}, {}

    def start(self, name, cards=(), more=""):
        folder = self.folder / name
        folder.mkdir()
        for card in cards:
            ModelRegistry(folder / "cache").add(Path(card))
        seeds = [f"{host}:{port}" for host, port in self.addresses.values()]
        self.addresses[name] = "127.0.0.1", free_port()
        (folder / "node.toml").write_text(
            f'[node]\nname = "{name}"\nstate = "state"\ncache = "cache"\n'
            '[web]\nlisten = "127.0.0.1:0"\n'
            f'[cluster]\nbundle = "{self.authority.add(name).bundle}"\ndiscovery = false\n'
            f'listen = "127.0.0.1:{self.addresses[name][1]}"\nseeds = {json.dumps(seeds)}\n{more}'
        )
        self.nodes[name] = self.closing.enter_context(edge.start_node(folder / "node.toml"))

    def client(self, name, node="hall"):
        bundle = self.authority.folder / f"{name}.bundle"
        if not bundle.exists():
            self.authority.add(name, role="client")
        return ReferenceClient(bundle, self.addresses[node])
