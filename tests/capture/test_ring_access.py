"""A ring whose file this user must not use."""

import os
from pathlib import Path

import pytest

from edgesdk.core.ring import RingWriter
from edgesdk.errors import RingError
from edgesdk.node.diagnostics.camera import diagnose_camera
from edgesdk.node.host.own_cameras import foreign_rings


def test_the_error_and_doctor_name_the_file_and_the_remedy(monkeypatch):
    name = f"test-access-{os.getpid()}"
    file = Path(f"/dev/shm/edgesdk.ring.{name}")
    remedy = f"sudo rm {file}"
    RingWriter(name, slot_bytes=64).close(unlink=False)
    try:
        assert name not in foreign_rings()
        file.chmod(0o666)  # refused like another user's, which only root could create
        with pytest.raises(RingError, match=f"mode 0666.*{remedy}"):
            RingWriter(name, slot_bytes=64)

        monkeypatch.setattr(os, "geteuid", lambda: 424242)
        assert remedy in diagnose_camera(f"ring:{name}").steps[0].detail
        assert "runs as 424242" in foreign_rings()[name]
    finally:
        file.unlink()
