"""Keeps a study: a history whose recordings are the user's video files.

A survey that keeps nothing has one too, in a temporary folder.
"""

from __future__ import annotations

import hashlib
import os
import threading
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from edgesdk.capture.recording.files import hour_folder
from edgesdk.capture.source import Source
from edgesdk.config import Config
from edgesdk.errors import CaptureError, HistoryError, UsageError
from edgesdk.graph import Application, ExecutionPlan
from edgesdk.history.counts.node_counts import planned_counters
from edgesdk.history.replay.configured import recording_plan
from edgesdk.history.replay.recount import StoredCounting, hours_in
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.hour_folders import HISTORY_VERSION
from edgesdk.history.store.location import STUDY_FILE
from edgesdk.node.survey.analysis import StretchPlayer, started_node
from edgesdk.node.survey.index import LinkTarget, copy_with_times, forget_values, write_index
from edgesdk.node.survey.probe import digest_of, probe
from edgesdk.node.survey.results import StretchResults, remove_others, replace_hour
from edgesdk.node.survey.settings import SETTINGS_FILE, digest_of_text
from edgesdk.node.survey.stretch_run import StretchFaults, StretchJob
from edgesdk.node.survey.stretches import Stretch, stretches_of
from edgesdk.node.survey.timeline import DatedFile, check_overlaps
from edgesdk.node.survey.video_file import ProbedFile
from edgesdk.runtime.models.choice import begin_choices
from edgesdk.runtime.models.manager import Progress
from edgesdk.support.durations import format_count
from edgesdk.support.files import write_atomically
from edgesdk.support.locks import open_locked
from edgesdk.support.stores import DamagedDocument, mark_folder, read_document
from edgesdk.support.time_units import MICROSECOND, MINUTE, SECOND

STUDY_VERSION = 1

# No camera's name begins with a dot.
_COPIES = ".copies"
_WORK = ".work"
_LOCK = ".lock"
_MISSING = ".missing"  # the target of a link whose file has moved
_MAX_MANIFEST_BYTES = 1 << 30
_MIN_GAP_US = 2 * SECOND // MICROSECOND  # more than the frames after the last sampled one
_WARM_UP_NS = MINUTE


class StudyManifest(msgspec.Struct, kw_only=True):
    """Maps the file ``study.json``.

    Attributes:
        rotate: The option of the configured camera, which further files get.
        aspect: Likewise.
        given_settings: The digest of the settings that the command line has last given.
        counted: The names of the stretches whose results each hour has, by its start.
        faults: Why stretches lack frames, by their names.
    """

    schema: int = STUDY_VERSION
    camera: str = ""
    rotate: int | None = None
    aspect: str = ""
    given_settings: str = ""
    files: list[DatedFile] = []
    counted: dict[int, list[str]] = {}
    faults: dict[str, StretchFaults] = {}


class Study:
    """Reads the study in *folder*, which need not exist, and writes nothing before :meth:`save`.

    Unless it *is_kept*, it stores only what its report needs. One thread at a time may change it.
    Methods raise EdgeError and OSError.
    """

    def __init__(self, folder: Path, *, is_kept: bool) -> None:
        self.archive = Archive(folder.absolute())
        self.is_kept = is_kept
        self._lock: int | None = None
        self._digests: dict[str, str] = {}  # of the files as they are now, by path
        self._saved_files: list[DatedFile] = []
        self.manifest = StudyManifest()
        self._read()

    @property
    def folder(self) -> Path:
        return self.archive.root

    @property
    def exists(self) -> bool:
        return bool(self._saved_files)

    def _read(self) -> None:
        file = self.folder / STUDY_FILE
        try:
            stored = read_document(
                file, StudyManifest, STUDY_VERSION, max_bytes=_MAX_MANIFEST_BYTES
            )
        except DamagedDocument as error:
            raise HistoryError(
                f"{file} is damaged: {error}; restore it, or survey the files into a new folder"
            ) from None
        if stored is None and any(one.name != _LOCK for one in self.folder.glob("*")):
            raise UsageError(f"{self.folder} has other files; give --study a new or empty folder")
        self.manifest = stored or StudyManifest()
        self._saved_files = self.manifest.files

    def lock(self) -> None:
        """Keeps other commands from changing the study, until :meth:`close`."""
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            if self._lock is None:
                self._lock = open_locked(self.folder / _LOCK, wait=False)
        except BlockingIOError:
            raise UsageError(
                f"another edgesdk survey has {self.folder} open; stop it with Ctrl-C first"
            ) from None

    def close(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def read_files(self, sources: Sequence[Source], progress: Progress) -> list[ProbedFile]:
        """Returns the files of *sources*, and reads only those that the study does not have."""
        known = {one.file.digest: one.file for one in self.manifest.files}
        files: dict[str, ProbedFile] = {}
        for number, source in enumerate(sources):
            progress("reading the times of the frames", number / len(sources))
            file = known.get(digest_of(source.location))
            options = file and (file.options.rotate, file.options.aspect, file.given_fps)
            if file is None or options != (*source.geometry, source.fps):
                file = probe(source)
            file = replace(file, path=os.path.abspath(source.location))
            files[file.path] = file
        return list(files.values())

    def relocate(self, sources: Iterable[Source]) -> None:
        """Notes that *sources* are the study's files, at other paths than before."""
        files = self.manifest.files = list(self.manifest.files)
        for source in sources:
            digest, path = digest_of(source.location), os.path.abspath(source.location)
            equal = [index for index, one in enumerate(files) if one.file.digest == digest]
            if not equal:
                raise UsageError(
                    f"{source.location} is not in the study yet; add --start with the time of the "
                    "first file, name or metadata"
                )
            index = max(equal, key=lambda one: Path(files[one].file.path).name == Path(path).name)
            files[index] = replace(files[index], file=replace(files[index].file, path=path))

    def add(self, dated: Sequence[DatedFile]) -> None:
        """Adds files, or gives them new times and paths."""
        by_digest: dict[str, list[DatedFile]] = {}
        for one in dated:
            by_digest.setdefault(one.file.digest, []).append(one)
        times = {(one.file.path, one.start_ns) for one in dated}  # a copy may have been completed
        others = [
            old
            for old in self.manifest.files
            if (old.file.path, old.start_ns) not in times
            and not any(_is_same(old, new) for new in by_digest.get(old.file.digest, ()))
        ]
        files = sorted([*others, *dated], key=lambda one: one.start_ns)
        if others:
            check_overlaps(files)
        self.manifest.files = files

    def remove(self, paths: Sequence[str]) -> None:
        """Takes out the files at *paths*, or in such folders. They need not exist any more."""
        files = self.manifest.files
        for path in map(os.path.abspath, paths):
            others = [one for one in files if not Path(one.file.path).is_relative_to(path)]
            if len(others) == len(files):
                raise UsageError(f"the study has no video at {path}; --timeline lists its files")
            files = others
        if not files:
            raise UsageError(f"the study would have no video left; delete {self.folder} instead")
        self.manifest.files = files

    def save(self, progress: Progress) -> None:
        """Writes the manifest, and enters its files into the history."""
        self.lock()
        camera = self.manifest.camera
        stretches = stretches_of(self.manifest.files)
        current = {one.identity_of(part) for one in stretches for part in one.parts}
        former = stretches_of(self._saved_files)
        outdated = [p for one in former for p in one.parts if one.identity_of(p) not in current]
        files = [one.file for one in self.manifest.files]
        self._digests = {file.path: digest_of(file.path) for file in files}
        renewed = {part.video.file.digest for part in outdated}
        if note := self.moved_note(file for file in files if file.digest in renewed):
            raise CaptureError(
                f"the study is unchanged, because this change needs a new analysis of files that "
                f"it has, but {note}. Otherwise use a new study"
            )
        forget_values(self.folder / camera, outdated)
        self._write_manifest()
        self._saved_files = self.manifest.files

        mark_folder(self.folder, HISTORY_VERSION, HistoryError)
        begin_choices(self.folder)
        for number, file in enumerate(files):
            copy = self._copy_of(file)
            if copy is not None and not copy.exists() and self._is_in_place(file):
                progress("copying the videos that lack timestamps", number / len(files))
                copy_with_times(file, copy)
        write_index(self.archive, camera, stretches, self._target_of)

    def write_settings(self, text: str) -> None:
        """Replaces its settings by the *text* that the command line has given."""
        self.lock()
        if not self.exists:  # the manifest marks the folder as a study
            self._write_manifest()
        write_atomically(self.folder / SETTINGS_FILE, text.encode(), mode=0o600, durable=True)
        self.manifest.given_settings = digest_of_text(text)

    def _write_manifest(self) -> None:
        write_atomically(self.folder / STUDY_FILE, msgspec.json.encode(self.manifest), durable=True)

    def _is_in_place(self, file: ProbedFile) -> bool:
        """Another card may have a file of the same name where this one was."""
        return self._digests.get(file.path) == file.digest

    def _copy_of(self, file: ProbedFile) -> Path | None:
        """Returns where the copy of *file* belongs, if the pages need one to find its frames."""
        needs_copy = self.is_kept and file.options.fps
        return self.folder / _COPIES / f"{file.digest}-{file.fps:g}.mp4" if needs_copy else None

    def _target_of(self, file: ProbedFile) -> LinkTarget:
        if (copy := self._copy_of(file)) is not None:  # relative, so that the study can move
            return LinkTarget(f"../../../{_COPIES}/{copy.name}", replace(file.options, fps=0.0))
        return LinkTarget(file.path if self._is_in_place(file) else _MISSING, file.options)

    def moved_note(self, files: Iterable[ProbedFile]) -> str:
        """Returns a message if any of *files* is no longer at its path, and otherwise nothing."""
        moved: dict[str, None] = {}
        for file in files:
            copy = self._copy_of(file)
            is_there = self._is_in_place(file) and os.path.exists(file.path)
            if not (is_there if copy is None else copy.exists()):
                moved[file.path] = None
        if not moved:
            return ""
        return (
            f"{format_count(len(moved), 'video file has', 'video files have')} moved or changed, "
            f"such as {next(iter(moved))}; name the new place: edgesdk survey FOLDER --study "
            f"{self.folder}"
        )

    def _check_video(self, stretch: Stretch) -> None:
        if note := self.moved_note(part.video.file for part in stretch.parts):
            raise CaptureError(
                f"the analysis needs the video, but {note}. If you have changed {SETTINGS_FILE}, "
                "you can also undo that"
            )

    @property
    def faults(self) -> list[str]:
        """Returns why the stored results lack frames."""
        faults = self.manifest.faults.values()
        texts = (text for one in faults for text in (*one.failures, one.damage))
        return list(dict.fromkeys(filter(None, texts)))

    def count(
        self,
        settings: Config,
        apps: Sequence[Application[Any]],
        progress: Progress,
        cancel: threading.Event,
    ) -> None:
        """Gives the history the results of *apps*, and analyses only what it lacks for that.

        Raises Cancelled once *cancel* is set. The history's results are then unchanged.
        """
        manifest = self.manifest
        plan = recording_plan(settings, self.archive, apps, manifest.camera)
        stretches = {_name_of(one, plan): one for one in stretches_of(manifest.files)}
        counted = {
            name
            for name, one in stretches.items()
            if all(name in manifest.counted.get(hour_ns, ()) for hour_ns in one.hours)
        }
        counted -= {name for name, faults in manifest.faults.items() if faults.failures}
        work = self.folder / _WORK
        remove_others(work, stretches.keys() - counted)
        waiting = {
            name: one
            for name, one in stretches.items()
            if name not in counted and not (work / name).exists()
        }
        if waiting:
            self._analyse(settings, apps, plan, waiting, progress, cancel)
        self._replace_results(stretches, counted)
        remove_others(work, ())

    def _analyse(
        self,
        settings: Config,
        apps: Sequence[Application[Any]],
        plan: ExecutionPlan,
        stretches: dict[str, Stretch],
        progress: Progress,
        cancel: threading.Event,
    ) -> None:
        camera = self.manifest.camera
        outputs = None if self.is_kept else planned_counters(plan)[camera]
        with ExitStack() as resources:
            jobs = []
            for name, stretch in stretches.items():
                results = StretchResults(self.folder / _WORK / name, plan, outputs)
                resources.callback(results.close)
                finish = partial(self._finish, name, results)
                jobs.append(StretchJob(stretch, stretch.start_ns, results.add, finish))

            node, scratch = resources.enter_context(
                started_node(settings, apps, camera, self.folder, progress, cancel)
            )
            player = StretchPlayer(
                node, plan, self.archive, scratch, self._check_video, keeps_values=self.is_kept
            )
            resources.enter_context(closing(player))
            rests = [StretchJob(one, self._resumed_at(one, plan)) for one in stretches.values()]
            rests = [job for job in rests if job.start_ns > job.stretch.start_ns]
            player.play(rests, "continuing the analysis", progress, cancel)
            player.play(jobs, "counting", progress, cancel)

    def _finish(self, name: str, results: StretchResults, faults: StretchFaults) -> None:
        if self.manifest.faults.pop(name, None) or any(faults):
            self.manifest.faults[name] = faults
            self._write_manifest()
        results.finish()

    def _resumed_at(self, stretch: Stretch, plan: ExecutionPlan) -> int:
        """Returns from when to decode a *stretch* whose beginning has its model outputs, or else 0.

        A gate that lacks any decision needs all frames of a run, so the rest gets a run of its own.
        """
        if not self.is_kept or stretch.end_ns - stretch.start_ns < _WARM_UP_NS:
            return 0
        hours = list(hours_in([(stretch.start_ns // MICROSECOND, stretch.end_ns // MICROSECOND)]))
        gaps = []
        for (app, camera), outputs in plan.outputs.items():
            counting = StoredCounting(plan, app, outputs, self.archive, camera)
            if counting.needs_pipeline:
                return 0
            gaps += counting.gaps(hours, _MIN_GAP_US)
        return min(gaps)[0] * MICROSECOND - _WARM_UP_NS if gaps else 0

    def _replace_results(self, stretches: dict[str, Stretch], counted: set[str]) -> None:
        """Moves the new results into the hours, beside those of the stretches already *counted*."""
        manifest = self.manifest
        wanted: dict[int, list[str]] = {}
        for name, stretch in stretches.items():
            for hour_ns in stretch.hours:
                wanted.setdefault(hour_ns, []).append(name)
        changed = {}
        for hour_ns in {*wanted, *manifest.counted}:
            names = wanted.get(hour_ns, [])
            if names != manifest.counted.get(hour_ns) or not counted.issuperset(names):
                changed[hour_ns] = names

        # After a crash, the empty name shows that the hour may have other results too.
        for hour_ns, names in changed.items():
            manifest.counted[hour_ns] = [name for name in names if name in counted] + [""]
        self._write_manifest()
        for hour_ns, names in changed.items():
            work = self.folder / _WORK
            new = {
                stretches[one].incarnation: None if one in counted else work / one for one in names
            }
            replace_hour(hour_folder(self.folder / manifest.camera, hour_ns), hour_ns, new)
        manifest.counted = wanted
        manifest.faults = {name: one for name, one in manifest.faults.items() if name in stretches}
        self._write_manifest()


def _is_same(old: DatedFile, new: DatedFile) -> bool:
    """Returns whether a file with the content of *old* is that one, perhaps moved or renamed."""
    before, after = Path(old.file.path), Path(new.file.path)
    has_gone = digest_of(old.file.path) != old.file.digest
    return before.name == after.name or old.start_ns == new.start_ns or has_gone


def _name_of(stretch: Stretch, plan: ExecutionPlan) -> str:
    """Returns a digest of all that the results of *stretch* depend on."""
    outputs = [
        (app, name, plan.operators[index].id, plan.operators[index].variant)
        for (app, _), indices in plan.outputs.items()
        for name, index in indices.items()
    ]
    selectors = sorted(one.id for one in plan.operators if one.kind in ("sample", "gate"))
    identity = sorted(outputs), selectors, [stretch.identity_of(part) for part in stretch.parts]
    return hashlib.sha256(msgspec.json.encode(identity)).hexdigest()[:24]
