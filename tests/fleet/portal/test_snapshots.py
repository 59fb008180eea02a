"""The first frame of a video camera, which a subprocess decodes."""

import pytest

from edgesdk.fleet.portal.cameras import snapshots


@pytest.mark.slow
def test_modules_in_the_working_directory_are_ignored(tmp_path, monkeypatch):
    (tmp_path / "cv2.py").write_text("raise SystemExit(1)")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(snapshots, "_VIDEO_S", 300.0)
    assert snapshots._first_frame("synthetic:").startswith(b"\xff\xd8")
