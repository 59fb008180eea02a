"""The test cluster cannot change the machine that it runs on."""

import os
import subprocess

from tests.kubernetes.cluster import CHART


def test_kernel_settings_and_cgroups_are_read_only(namespace):
    for path in ("/proc/sys/vm", "/proc/sys/kernel", "/proc/sys/fs", "/sys/fs/cgroup"):
        assert os.statvfs(path).f_flag & os.ST_RDONLY, path


def test_the_script_refuses_to_start_outside_new_namespaces(namespace):
    script = CHART.parents[2] / ".ci" / "kubernetes"
    done = subprocess.run([script, "--inside", "true"], capture_output=True, text=True)
    assert done.returncode == 1
    assert "refusing to start" in done.stderr
