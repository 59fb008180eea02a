"""``edgesdk portal``, as an administrator starts it."""

import subprocess
import sys

import httpx
import pytest

from tests.waiting import PATIENCE


@pytest.mark.slow
@pytest.mark.cold_start
def test_behind_a_proxy_the_first_link_is_also_printed_with_the_public_name(tmp_path):
    command = [sys.executable, "-m", "edgesdk", "portal", "site", "--listen", "127.0.0.1:0"]
    command += ["--behind", "cameras.test"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as portal:
        try:
            url, local, public = (portal.stdout.readline().split()[-1] for _ in range(3))
            page = httpx.get(f"{url}/login", headers={"Host": "cameras.test"}, timeout=PATIENCE)
        finally:
            portal.terminate()
    assert public == local.replace(url, "https://cameras.test")
    assert page.status_code == 200
