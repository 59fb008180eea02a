"""One virtual machine and one node for all tests, because each start takes long under emulation.

Each test leaves the cameras and the service working.
"""

import os
from contextlib import closing
from pathlib import Path

import pytest

from tests.kernel.board import Service, install_command, plug_in_cameras
from tests.kernel.machine import PATIENCE_S, Machine


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.timeout(3 * PATIENCE_S))


@pytest.fixture(scope="session")
def machine(tmp_path_factory):
    images = os.environ.get("EDGESDK_TEST_GUEST")
    if images is None:
        pytest.fail("these tests need a virtual machine: run them with .ci/kernel")

    with closing(Machine(Path(images), tmp_path_factory.mktemp("machine"))) as machine:
        try:
            machine.wait_until_booted()
        finally:
            print(machine.console.read_text(errors="replace"))

        install_command(machine)
        plug_in_cameras(machine)
        yield machine


@pytest.fixture(scope="session")
def service(machine):
    service = Service(machine)
    try:
        service.install()
        service.wait_for_all_cameras()
    finally:
        print_new_journal(machine)
    return service


@pytest.fixture(autouse=True)
def journal_in_report(machine):
    yield
    print_new_journal(machine)


def print_new_journal(machine):
    """Leaves out the guest agent, which logs each command."""
    print(machine.run("journalctl --cursor-file /root/cursor | sed /qemu-ga/d | tail -n 100"))
