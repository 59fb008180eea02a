"""A sample comes from its URL, or else from a source distribution that is never built."""

import hashlib
import io
import os
import tarfile

import pytest

from edgesdk.models import registry
from edgesdk.models.card_schema import PackageSource
from edgesdk.models.lookup import samples
from edgesdk.support.listen import free_port


@pytest.mark.slow
def test_an_unreachable_url_falls_back_to_the_source_distribution(tmp_path, monkeypatch):
    marker = tmp_path / "built"
    members = {"clip.avi": b"video", "setup.py": f"open({str(marker)!r}, 'w')".encode()}
    with tarfile.open(tmp_path / "mock-clips-1.0.tar.gz", "w:gz") as archive:
        for name, data in members.items():
            member = tarfile.TarInfo(f"mock-clips-1.0/{name}")
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))

    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    monkeypatch.delenv("EDGESDK_MODEL_MIRROR", raising=False)
    source = PackageSource(
        client="pip", package="mock-clips", version="1.0", member="mock-clips-1.0/clip.avi", size=5
    )
    url = f"http://127.0.0.1:{free_port()}/clip.avi"
    asset = samples.Asset("clip.avi", "", "", hashlib.sha256(b"video").hexdigest(), source, url)
    monkeypatch.setattr(samples, "assets", lambda: {asset.name: asset})

    assert registry.ModelRegistry(tmp_path / "cache").asset("clip.avi").read_bytes() == b"video"
    assert not marker.exists()
