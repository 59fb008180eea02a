"""A budget holds even if its manager dies, because each instance knows when it must power off."""

import json
import os
import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.errors import EdgeError
from edgesdk.fleet.control.budget import Budget
from edgesdk.fleet.control.budget_leases import BudgetLeases
from edgesdk.fleet.providers.cloud.cloud_init import cloud_init
from tests.fleet.providers.test_cloud import WHEEL
from tests.waiting import PATIENCE

HOUR = 3600


@given(st.lists(st.sampled_from([0.05, 0.17, 1.2]), min_size=1, max_size=6), st.floats(8, 500))
def test_a_planned_fleet_ends_within_its_budget_and_uses_it(prices, usd):
    budget = Budget(usd)
    spent = 0.0
    for number, price in enumerate(prices):
        spent += price * budget.covered_for_new(price, sum(prices), number) / HOUR
        budget.record_launch(str(number), price, number)
    assert usd - sum(prices) - 1e-6 < spent <= usd + 1e-6


@given(st.lists(st.sampled_from([0.17, 1.2, 3.06]), min_size=1, max_size=4), st.floats(13, 30))
def test_no_lease_ends_before_a_living_manager_would_end_its_machine(prices, usd):
    budget = Budget(usd)
    for number, price in enumerate(prices):
        budget.record_launch(str(number), price, 610 * number)
    ends_s = budget.covered_until(2000, 120)
    hours = [(ends_s[str(number)] - 610 * number) / HOUR for number in range(len(prices))]
    assert sum(price * count for price, count in zip(prices, hours, strict=True)) <= usd + 1e-6

    now_s = 2000
    while budget.machines:
        assert all(now_s < ends_s[machine] for machine in budget.machines)
        for machine in budget.must_stop(now_s, 120):
            budget.returned(machine, now_s)
        now_s += 100


def test_a_further_machine_shortens_all_leases_and_a_silent_one_is_told_later():
    budget, told, silent = Budget(10), {}, {"b"}

    def ask(address, verb, body):
        if address[0] in silent:
            raise EdgeError("no answer")
        told[address[0]] = body["paid_for_s"] / HOUR

    leases = BudgetLeases(budget, ask, 120)
    addresses = {name: (name, 7440) for name in "ab"}
    budget.record_launch("a", 1, 0)
    leases.renew(addresses, 0)
    assert told == {"a": 10}
    budget.record_launch("b", 1, 2 * HOUR)
    leases.renew(addresses, 2 * HOUR)
    silent.clear()
    leases.renew(addresses, 2 * HOUR)
    assert told == {"a": 4, "b": 4}
    assert (leases.ending(5.9 * HOUR), leases.ending(5.95 * HOUR)) == ([], ["a", "b"])


@pytest.mark.parametrize(("paid_for_s", "action"), [(HOUR, "sleep"), (0, "poweroff")])
def test_an_instance_powers_off_when_its_lease_has_ended(tmp_path, paid_for_s, action):
    user_data = cloud_init("BUNDLE", WHEEL, (), paid_for_s=paid_for_s)
    document = json.loads(user_data.removeprefix("#cloud-config\n"))
    assert document["runcmd"][0] == ["systemctl", "enable", "--now", "edgesdk-lease"]
    files = {os.path.basename(one["path"]): one["content"] for one in document["write_files"]}
    (tmp_path / "paid-until").write_text(files["paid-until"])

    mocks = "sleep() { echo sleep; exit; }; poweroff() { echo poweroff; }\n"
    script = mocks + files["lease.sh"].replace("/var/lib/edgesdk", str(tmp_path))
    output = subprocess.check_output(["sh", "-c", script], text=True, timeout=PATIENCE)
    assert output.strip() == action
