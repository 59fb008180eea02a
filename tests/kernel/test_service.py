"""The service of ``edgesdk agent --install``, under systemd and its logind."""

from tests.kernel.board import SITE, UNIT
from tests.kernel.machine import OWNER, wait_for

# Unlike a ring, this file has no writer that could create it again.
MARKER = "/dev/shm/marker"
MARKER_OF_VISITOR = "/dev/shm/visitor"
LIST_SHARED_MEMORY = f"find /dev/shm -user {OWNER} -printf '%p %i\\n' | LC_ALL=C sort"


def assert_shared_memory_survives_a_logout(machine):
    before = machine.run_in_login(f"touch {MARKER}; {LIST_SHARED_MEMORY}")
    assert "edgesdk.ring." in before
    state = f"loginctl show-user --value --property State {OWNER}"
    wait_for(lambda: machine.run(state) == "lingering", "the end of the owner's last session")

    # logind cleans up after a delay. It has passed once a later logout has had its effect.
    machine.run("id visitor || useradd --create-home visitor")
    machine.run_in_login(f"touch {MARKER_OF_VISITOR}", user="visitor")
    wait_for(lambda: not machine.exists(MARKER_OF_VISITOR), "the deletion of the visitor's file")

    assert machine.run(LIST_SHARED_MEMORY) == before


def test_the_service_runs_as_the_owner(machine, service):
    assert "warning" not in service.installer_output
    assert service.unit_property("ActiveState") == "active"
    assert service.unit_property("NRestarts") == "0"
    assert machine.run(f"stat --format %U /proc/{service.unit_property('MainPID')}") == OWNER


def test_a_reload_applies_a_change_in_the_same_process(machine, service):
    pid = service.unit_property("MainPID")
    machine.run(f"""sed -i 's/nv12 = {{/& title = "Yard",/' {SITE}/node.toml""")
    machine.run(f"systemctl reload {UNIT}")
    wait_for(lambda: service.status("nv12")["title"] == "Yard", "the new title")
    service.wait_for_all_cameras()

    wait_for(lambda: service.unit_property("ActiveState") == "active", "the end of the reload")
    assert service.unit_property("MainPID") == pid


def test_shared_memory_survives_the_owners_logout(machine, service):
    assert_shared_memory_survives_a_logout(machine)
    service.wait_for_all_cameras()


def test_without_lingering_a_logout_deletes_shared_memory(machine, service):
    machine.run_in_login(f"touch {MARKER}; sudo loginctl disable-linger {OWNER}")
    try:
        wait_for(lambda: not machine.exists(MARKER), "the deletion of the owner's file")
    finally:
        machine.run(f"loginctl enable-linger {OWNER}")

    service.wait_for_all_cameras()


def test_the_service_stops_cleanly_and_starts_at_boot_without_a_login(machine, service):
    machine.reboot()
    last_boot = machine.run(f"journalctl --boot -1 --unit {UNIT}")
    assert "Deactivated successfully" in last_boot
    assert "Failed with result" not in last_boot
    assert "Traceback" not in last_boot

    assert service.unit_property("ActiveState") == "active"
    service.wait_for_all_cameras()
    assert service.unit_property("NRestarts") == "0"
    assert not machine.run("loginctl list-sessions --no-legend")

    assert_shared_memory_survives_a_logout(machine)
