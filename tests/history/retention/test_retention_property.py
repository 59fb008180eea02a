"""Random sequences of configuration changes, reloads, kills, clock jumps and foreign files, with
two nodes on one history folder. A model of what may be deleted checks every sweep."""

from __future__ import annotations

import random
import shutil
from pathlib import Path
from typing import NamedTuple

import pytest

from edgesdk.capture.recording.recorder import hour_folder
from edgesdk.history.store.ownership import DEFAULT_RESULTS_NS
from tests.history.stored import DAY, HOUR, NOW, StoringNode, store_result, store_video

CAMERAS = ("door", "yard", "gate")
PERIODS = (None, 2 * HOUR, DAY, 7 * DAY, 30 * DAY)
FOREIGN = ("clip.mp4", "59-59.500.mp4", "notes.jsonl", "cars.0123abcd.parquet", "values.sqlite")
STEPS = 120


class Written(NamedTuple):
    owner: str
    camera: str
    true_ns: int


class World:
    """The folder, the true time, and who wrote each file; ``foreign`` ones by their content."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.root, self.random = folder / "history", random.Random(seed)
        self.root.mkdir()
        self.now, self.full = NOW, False
        self.written: dict[Path, Written] = {}
        self.foreign: set[Path] = set()
        self.periods: dict[tuple[str, str], tuple[int | None, int]] = {}
        self.deleted = 0
        self.machines = [Machine(self, folder / name) for name in ("north", "south")]

    def add_foreign_file(self) -> None:
        choose = self.random.choice
        folder = hour_folder(self.root / choose((*CAMERAS, "photos")), self.now - 400 * DAY)
        if self.written and self.random.random() < 0.7:
            folder = choose(sorted(self.written)).parent
        folder.mkdir(parents=True, exist_ok=True)
        self.foreign.add(file := folder / choose(FOREIGN))
        file.write_text("not written by edgesdk\n")

    def pass_time(self) -> None:
        step = self.random.choice((HOUR // 7, HOUR, 5 * HOUR, 3 * DAY, 20 * DAY))
        for machine in self.machines:
            # A clock that stays wrong for a day cannot be told from a right one.
            if machine.error_ns and self.now + step - machine.wrong_since >= DAY:
                machine.set_clock(0)
        self.now += step

    def check_sweep_of(self, owner: str) -> None:
        assert all(file.read_text() == "not written by edgesdk\n" for file in self.foreign)
        for file in [file for file in self.written if not file.exists()]:
            written = self.written.pop(file)
            assert written.owner == owner, f"{file} was another node's"
            expired = self.now - written.true_ns > self.period(file, written)
            assert expired or (self.full and file.suffix == ".mp4"), f"{file} had not expired"
            self.deleted += 1

    def period(self, file: Path, written: Written) -> int:
        keep_ns, results_ns = self.periods[written.owner, written.camera]
        return keep_ns or 0 if file.suffix == ".mp4" else max(results_ns, keep_ns or 0)


class Machine:
    def __init__(self, world: World, state: Path) -> None:
        self.world, self.state = world, state
        self.error_ns = self.wrong_since = 0
        self.keep: dict[str, int | None] = {}
        self.results_ns: int | None = None
        self.edit_configuration()
        self.restart()

    def edit_configuration(self) -> None:
        choose = self.world.random
        self.keep = {name: choose.choice(PERIODS) for name in choose.sample(CAMERAS, 2)}
        self.results_ns = choose.choice((None, 3 * DAY, 40 * DAY))

    def reload(self) -> None:
        settings = self.node.folders.settings
        self.node.folders.settings = settings._replace(
            keep_ns=self.keep, results_ns=self.results_ns
        )
        for camera, keep_ns in self.keep.items():
            key = self.node.folders.owner, camera
            before_ns, results_ns = self.world.periods.get(key, (None, 0))
            results_ns = self.results_ns or max(results_ns, DEFAULT_RESULTS_NS)
            self.world.periods[key] = keep_ns or before_ns, results_ns
            self.node.folders.claim(camera)
        self.sweep()

    def restart(self) -> None:
        """As after kill -9: nothing is closed, and the next process has only what is on disk."""
        if self.error_ns < 0:
            self.set_clock(0)  # or no process would see this clock being corrected
        world = self.world
        self.node = StoringNode(
            world.root, self.state, {}, free="5%", disk=lambda _: (0 if world.full else 99, 100)
        )
        self.reload()

    def lose_state(self) -> None:
        self.set_clock(0)
        shutil.rmtree(self.state)
        self.restart()

    def jump(self) -> None:
        if not self.error_ns:
            self.wrong_since = self.world.now
        self.set_clock(self.world.random.choice((-4000 * DAY, -3 * HOUR, 0, 2 * DAY, 4000 * DAY)))

    def set_clock(self, error_ns: int) -> None:
        self.error_ns = error_ns
        self.sweep()

    def record(self) -> None:
        world, folders = self.world, self.node.folders
        for camera, keep_ns in folders.settings.keep_ns.items():
            for store in (store_video, store_result) if keep_ns else (store_result,):
                file = store(folders.folder(camera), world.now + self.error_ns)
                world.written[file] = Written(folders.owner, camera, world.now)

    def sweep(self) -> None:
        self.node.sweep(self.world.now, self.error_ns)
        self.world.check_sweep_of(self.node.folders.owner)

    def sweep_a_full_disk(self) -> None:
        self.world.full = True
        self.sweep()
        self.world.full = False


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_nothing_foreign_and_nothing_within_its_period_is_deleted(
    tmp_path: Path, seed: int
) -> None:
    world = World(tmp_path, seed)
    for _ in range(STEPS):
        machine = world.random.choice(world.machines)
        weights = {
            machine.record: 25,
            world.pass_time: 20,
            machine.sweep: 12,
            machine.edit_configuration: 8,
            machine.reload: 8,
            machine.restart: 8,
            machine.jump: 8,
            world.add_foreign_file: 8,
            machine.sweep_a_full_disk: 2,
            machine.lose_state: 1,
        }
        world.random.choices(list(weights), list(weights.values()))[0]()
    for machine in world.machines:
        machine.record()
        machine.set_clock(0)
    world.now += 20_000 * DAY
    for machine in world.machines:
        machine.sweep()
    assert world.deleted
    owners = {machine.node.folders.owner for machine in world.machines}
    assert not [file for file, one in world.written.items() if one.owner in owners], "all expires"
