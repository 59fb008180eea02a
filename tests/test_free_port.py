"""A free port is handed out once, although nothing listens on it yet."""

import subprocess
import sys

import pytest

from edgesdk.support.listen import free_port

# The first choice is always the port that is given as an argument.
UNLUCKY = """
import secrets, sys
from edgesdk.support.listen import free_port
end = int(open("/proc/sys/net/ipv4/ip_local_port_range").read().split()[0])
first = [int(sys.argv[1]) - (end if end > 4096 else 32768) // 2]
randbelow = secrets.randbelow
secrets.randbelow = lambda limit: first.pop() if first else randbelow(limit)
print(free_port())
"""


def test_another_process_does_not_get_the_same_port(tmp_path):
    port = free_port()
    command = [sys.executable, "-c", UNLUCKY, str(port)]
    assert int(subprocess.check_output(command, cwd=tmp_path)) != port


@pytest.mark.slow
def test_no_port_repeats_among_the_last_128():
    ports = [free_port() for _ in range(2000)]
    assert all(len(set(ports[at : at + 128])) == 128 for at in range(len(ports) - 127))
