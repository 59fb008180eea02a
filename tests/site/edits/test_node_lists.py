"""Invitations list three nodes per camera, and leave the owner's lists alone."""

from collections import Counter
from types import SimpleNamespace

import pytest

from edgesdk.cluster.pki.authority import Authority
from edgesdk.config import load_config
from edgesdk.config.editing import set_values
from edgesdk.errors import ConfigError
from edgesdk.site.edits.entries import IndexedCamera
from edgesdk.site.edits.node_lists import chosen_file, even_lists, spares_of
from edgesdk.site.edits.setup import cameras_to_share, share_cameras, unlist_nodes
from edgesdk.site.edits.takeover import _adopt_lists


@pytest.mark.parametrize("camera_count", [1, 2, 8, 33])
def test_lists_stay_even_and_only_the_new_machine_enters_one(camera_count):
    lists = {f"c{number}": ["n0"] for number in range(camera_count)}
    machines = ["n0"]
    for number in range(1, 40):
        machines.append(f"n{number}")
        before = lists
        lists = even_lists(before, machines).lists
        for camera, nodes in lists.items():
            assert len(set(nodes)) == len(nodes) == min(3, len(machines))
            assert set(nodes) <= {*before[camera], machines[-1]}
        listings = Counter(node for nodes in lists.values() for node in nodes)
        assert max(listings.values()) - min(listings[node] for node in machines) <= 1


@pytest.mark.parametrize("owned", [1, 3, 8])
def test_the_node_that_runs_a_camera_stays_on_its_list(owned):
    lists = {f"c{number}": ["pc", "n1", "n2", "n3"] for number in range(8)}
    owners = {name: "pc" if number < owned else "n3" for number, name in enumerate(lists)}
    machines = list(lists["c0"])
    for number in range(4, 12):
        machines.append(f"n{number}")
        lists = even_lists(lists, machines, owners).lists
        for camera, nodes in lists.items():
            assert owners[camera] in nodes
            assert len(set(nodes)) == len(nodes) == 3
        assert {node for nodes in lists.values() for node in nodes} == set(machines)


class Site:
    def __init__(self, folder, members, **lists):
        self.authority = Authority.create(folder / "ca")
        for name in members:
            self.authority.add(name)
        self.file = folder / "node.toml"
        self.file.write_text('[node]\nstate = "s"\n[cluster]\nbundle = "b"\nauthority = "ca"\n')
        self.write(**lists)

    def write(self, **lists):
        for name, nodes in lists.items():
            table = {"uri": f"rtsp://{name}/"} | ({"nodes": list(nodes)} if nodes else {})
            set_values(self.file, {("cameras", name): table})

    def invite(self, names, namesakes=()):
        for name in names:
            self.authority.add(name)
            cameras = cameras_to_share(load_config(self.file))
            share_cameras(self.file, cameras, "a", name, namesakes)

    def remove(self, name):
        self.authority.remove(name)
        unlist_nodes(self.file, [name])

    def holders(self, camera):
        config = load_config(self.file)
        return "".join(config.cameras[camera].nodes), "".join(spares_of(config)[camera])


def test_a_list_that_the_owner_has_changed_stays_and_has_no_spares(tmp_path):
    site = Site(tmp_path, "a", door="", yard="", shed="")
    site.invite("bcd")
    site.write(shed="abcd", door="ab")
    site.invite("e")
    assert site.holders("shed") == ("abcd", "")
    assert site.holders("door") == ("ab", "")


def test_the_full_lists_of_earlier_releases_are_shortened(tmp_path):
    site = Site(tmp_path, "acbd", door="acbd", yard="acbd", shed="ac")
    site.invite("e")
    assert site.holders("shed") == ("ac", "")
    assert [len(names) for names in site.holders("door")] == [3, 2]
    assert set(site.holders("door")[0] + site.holders("yard")[0]) == set("abcde")


def test_cameras_that_are_all_pinned_to_the_first_machine_stay_there(tmp_path):
    site = Site(tmp_path, "abc", door="a", shed="a")
    site.invite("de")
    assert site.holders("door") == site.holders("shed") == ("a", "")


def test_lists_of_earlier_releases_need_not_name_a_machine_without_cameras(tmp_path):
    site = Site(tmp_path, "abc", door="ac", shed="a")
    site.invite("de")
    assert site.holders("door") == ("acd", "e")
    assert site.holders("shed") == ("a", "")


def test_a_spare_replaces_a_removed_node_and_a_removed_spare_gets_no_entry(tmp_path):
    site = Site(tmp_path, "a", door="")
    site.invite("bcde")
    site.remove("b")
    assert site.holders("door") == ("acd", "e")
    site.remove("e")
    assert site.holders("door") == ("acd", "")


def test_a_replacement_gets_an_added_camera_and_no_pinned_one(tmp_path):
    site = Site(tmp_path, "a", door="")
    site.invite("b")
    site.write(yard="ab", shed="a")
    site.remove("b")
    site.invite("c")
    assert [site.holders(name)[0] for name in ("door", "yard", "shed")] == ["ac", "ac", "a"]


def test_a_camera_stays_unshared_until_a_machine_without_a_namesake_joins(tmp_path):
    site = Site(tmp_path, "a", door="")
    site.invite("bcd", ["door"])
    assert site.holders("door") == ("", "")
    site.invite("e")
    site.invite("fg", ["door"])
    assert site.holders("door") == ("ae", "")
    site.remove("e")
    assert site.holders("door") == ("a", "")


def test_machines_with_a_namesake_share_the_other_cameras(tmp_path):
    site = Site(tmp_path, "a", door="", yard="")
    site.invite("b")
    site.invite("cde", ["door"])
    assert site.holders("door") == ("ab", "")
    assert sorted("".join(site.holders("yard"))) == list("abcde")


def test_a_takeover_keeps_a_namesake_off_the_camera(tmp_path):
    site = Site(tmp_path, "a", door="", yard="")
    site.invite("bcd")
    site.invite("e", ["door"])
    config = load_config(site.file)
    cameras = {}
    for name, spares in spares_of(config).items():
        cameras[name] = IndexedCamera(config.cameras[name].nodes, "", spares=spares)

    chosen_file(config).unlink()
    _adopt_lists(config, "a", SimpleNamespace(cameras=cameras))
    site.invite("f")
    assert sorted("".join(site.holders("door"))) == list("abcdf")
    assert sorted("".join(site.holders("yard"))) == list("abcdef")


def test_a_newer_record_is_not_replaced(tmp_path):
    site = Site(tmp_path, "a", door="")
    site.invite("b")
    record = chosen_file(load_config(site.file))
    record.write_text('{"schema": 2}')
    with pytest.raises(ConfigError):
        site.invite("c")
    assert record.read_text() == '{"schema": 2}'
