"""Reads labelled images for object detection, in COCO or YOLO format."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
import yaml
from numpy.typing import NDArray

from edgesdk.errors import CaptureError, CardError, UsageError
from edgesdk.models.labels import parse_labels
from edgesdk.support.durations import format_count
from edgesdk.support.images.files import READABLE_SUFFIXES, read_image

_MAX_PIXELS = 1 << 28  # aerial datasets have larger images than any camera
_NAME_FILES = ("classes.txt", "obj.names", "classes.names")
_MAX_JSON_BYTES = 1 << 30
_MAX_TEXT_BYTES = 16 << 20
_MARGIN = 0.1  # annotation tools let a box extend a little beyond the image


class TrueObject(NamedTuple):
    """Holds one labelled object. *box* is x, y, width, height; *area* is its mask's, if known."""

    class_id: int
    box: tuple[float, float, float, float]
    crowd: bool = False
    area: float | None = None


@dataclass(frozen=True, slots=True)
class DatasetImage:
    """Describes one image.

    If *normalised*, its boxes are fractions of its size, not pixels. *size* is the width and height
    that the labels state, if they do.
    """

    path: Path
    objects: list[TrueObject]
    normalised: bool = False
    size: tuple[int, int] | None = None

    def read(self) -> NDArray[np.uint8]:
        """Returns BGR ``[height, width, 3]``. Raises UsageError if the file is not that image."""
        # Some tools label the stored pixels of a photo and ignore its EXIF orientation.
        for upright in (True, False):
            try:
                image = read_image(self.path, _MAX_PIXELS, upright=upright)
            except CaptureError as error:
                raise UsageError(f"{error}; replace or remove it") from None
            if self.size in (None, (image.shape[1], image.shape[0])):
                return image
        raise UsageError(f"{self.path} does not have the size {self.size} that its labels state")


@dataclass(frozen=True, slots=True)
class Dataset:
    """Holds images, and class names by id. *source* is the annotation file or the image folder."""

    source: Path
    format: str
    images: list[DatasetImage]
    classes: dict[int, str]


def read_dataset(path: Path, images: Path | None, model_labels: Mapping[int, str]) -> Dataset:
    """Reads a COCO ``.json``, a YOLO ``data.yaml``, or a folder with either or with YOLO labels.

    *images* is the image folder, if it is not in a usual place. *model_labels* name the classes of
    YOLO labels that come without names. Raises UsageError.
    """
    if not path.exists():
        raise UsageError(f"{path}: no such file or folder")
    if path.is_dir():
        path = _description_in(path)
    if path.suffix.lower() == ".json" and not path.is_dir():
        dataset = _read_coco(path, images)
    elif path.is_dir() or path.suffix.lower() in (".yaml", ".yml"):
        dataset = _read_yolo(path, images, model_labels)
    else:
        raise UsageError(f"{path}: expected a COCO .json file, a YOLO data.yaml, or a folder")
    if not any(image.objects for image in dataset.images):
        raise UsageError(
            f"{path} has no labelled objects in {format_count(len(dataset.images), 'image')}; "
            "expected a COCO .json file, or YOLO .txt labels beside the images or in a parallel "
            "folder named labels"
        )
    return dataset


def _description_in(folder: Path) -> Path:
    """Returns the file that describes the dataset in *folder*; *folder* itself if there is none."""
    candidates = [*folder.glob("*.yaml"), *folder.glob("*.yml")]
    if not candidates and not (folder / "labels").is_dir():
        candidates = [*folder.glob("*.json"), *folder.glob("annotations/*.json")]
    preferred = [
        p for p in candidates if p.stem in ("data", "dataset") or "instances_val" in p.stem
    ]
    candidates = sorted(preferred or candidates)
    if len(candidates) > 1:
        names = ", ".join(str(path.relative_to(folder)) for path in candidates[:5])
        raise UsageError(f"{folder} has several annotation files ({names}); name one of them")
    return candidates[0] if candidates else folder


def _read(path: Path, limit: int) -> bytes:
    try:
        if not path.is_file() or path.stat().st_size > limit:
            raise UsageError(f"{path}: expected a regular file of at most {limit >> 20} MiB")
        return path.read_bytes().removeprefix(b"\xef\xbb\xbf")
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}") from None


def _text(path: Path) -> str:
    data = _read(path, _MAX_TEXT_BYTES)
    encoding = "utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8"
    return data.decode(encoding, "replace")


class _CocoImage(msgspec.Struct):
    id: int | str
    file_name: str
    width: float | None = None
    height: float | None = None


class _CocoAnnotation(msgspec.Struct):
    image_id: int | str
    category_id: int
    bbox: tuple[float, float, float, float]
    iscrowd: bool | int = 0
    area: float | None = None


class _CocoCategory(msgspec.Struct):
    id: int
    name: str


class _Coco(msgspec.Struct):
    images: list[_CocoImage]
    annotations: list[_CocoAnnotation]
    categories: list[_CocoCategory]


def _read_coco(file: Path, folder: Path | None) -> Dataset:
    try:
        coco = msgspec.json.decode(_read(file, _MAX_JSON_BYTES), type=_Coco, strict=False)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise UsageError(f"{file} is not a COCO annotation file: {error}") from None

    classes = {category.id: category.name for category in coco.categories}
    objects: dict[str, list[TrueObject]] = {str(image.id): [] for image in coco.images}
    if len(objects) < len(coco.images):
        raise UsageError(f"{file}: several images have the same id")
    for index, annotation in enumerate(coco.annotations):
        if str(annotation.image_id) not in objects or annotation.category_id not in classes:
            raise UsageError(
                f"{file}: annotations[{index}] has image_id {annotation.image_id!r} and "
                f"category_id {annotation.category_id}; both must be listed in the file"
            )
        true_object = TrueObject(
            annotation.category_id, annotation.bbox, bool(annotation.iscrowd), annotation.area
        )
        objects[str(annotation.image_id)].append(true_object)

    folders = [folder] if folder else _usual_coco_folders(file)
    images = []
    for image in coco.images:
        name = image.file_name.replace("\\", "/")
        bare_name = name.rpartition("/")[2]
        candidates = [root / name for root in folders] + [root / bare_name for root in folders]
        path = next(filter(os.path.isfile, candidates), None)
        if path is None:
            raise UsageError(f"{file}: the image {name!r} was not found; name its folder: --images")
        size = (round(image.width), round(image.height)) if image.width and image.height else None
        images.append(DatasetImage(path, objects[str(image.id)], size=size))
    return Dataset(file, "coco", images, classes)


def _usual_coco_folders(file: Path) -> list[Path]:
    """Returns where the images of the annotation *file* may be, the likeliest first."""
    parent = file.absolute().parent
    split = file.stem.rpartition("_")[2]
    folders = [parent]
    for root in (parent, parent.parent):
        folders += [root / name for name in (split, f"images/{split}", "images")]
    return [*folders, parent / "data", parent.parent]


def _read_yolo(path: Path, folder: Path | None, model_labels: Mapping[int, str]) -> Dataset:
    if path.is_dir():
        splits = (path / name for name in ("images/val", "valid/images", "val/images", "images"))
        sources = [folder or next(filter(Path.is_dir, splits), path)]
        classes = _names_near(path)
    else:
        classes, sources = _read_yaml(path, folder)

    images = []
    for file in (file for image_source in sources for file in _images_in(image_source)):
        label_candidates = (
            [path / "labels" / f"{file.stem}.txt", path / f"{file.stem}.txt"] if folder else []
        )
        labels = next(filter(os.path.isfile, [*_label_files(file), *label_candidates]), None)
        images.append(DatasetImage(file, _yolo_objects(labels) if labels else [], normalised=True))

    classes = classes or dict(enumerate(name for _, name in sorted(model_labels.items())))
    used = {true_object.class_id for image in images for true_object in image.objects}
    if classes and (unnamed := used - classes.keys()):
        raise UsageError(
            f"{path}: the labels use class {min(unnamed)}, but only {len(classes)} classes have "
            "names; list all of them in data.yaml or classes.txt"
        )
    source = sources[0] if len(sources) == 1 else path
    return Dataset(source, "yolo", images, classes or {number: str(number) for number in used})


def _names_near(folder: Path) -> dict[int, str]:
    for file in (root / name for root in (folder, folder / "labels") for name in _NAME_FILES):
        if file.is_file():
            try:
                return parse_labels(_text(file), str(file))
            except CardError as error:
                raise UsageError(f"{file}: {error}") from None
    above = (parent / "data.yaml" for parent in folder.absolute().parents[:2])
    names_file = next(filter(Path.is_file, above), None)
    return {} if names_file is None else _read_yaml(names_file, folder)[0]


def _read_yaml(file: Path, folder: Path | None) -> tuple[dict[int, str], list[Path]]:
    """Returns the class names, and the folders or list files of the validation images, which
    *folder* replaces."""
    try:
        # This loader keeps every scalar as text: "no" and "null" can be class names.
        document: Any = yaml.load(_text(file), yaml.BaseLoader)  # noqa: S506
        names = document["names"]
        pairs = enumerate(names) if isinstance(names, list) else names.items()
        classes = {int(number): name.strip() for number, name in pairs}
        split = (
            document.get("val")
            or document.get("valid")
            or document.get("test")
            or document.get("train")
            or []
        )
        entries = [Path(entry) for entry in ([split] if isinstance(split, str) else split)]
        roots = [file.parent / document.get("path", ""), file.parent]
    except yaml.YAMLError as error:
        raise UsageError(f"{file} is not valid YAML: {' '.join(str(error).split())}") from None
    except (LookupError, TypeError, ValueError, AttributeError, RecursionError):
        raise UsageError(f"{file}: expected class names in 'names' and images in 'val'") from None

    if folder is not None:
        return classes, [folder]
    sources = []
    for entry in entries or [Path("images")]:
        inside = Path(*(part for part in entry.parts if part != ".."))  # as Roboflow exports it
        source = next(filter(os.path.exists, (r / e for r in roots for e in (entry, inside))), None)
        if source is None:
            raise UsageError(f"{file}: {entry} was not found; name the image folder: --images")
        sources.append(source)
    return classes, sources


def _images_in(source: Path) -> list[Path]:
    """Lists the images below a folder, or those that a text file names."""
    if not source.is_dir():
        return [source.parent / line.strip() for line in _text(source).splitlines() if line.strip()]
    images = (p for p in source.rglob("*") if p.suffix.lower() in READABLE_SUFFIXES and p.is_file())
    return sorted(path for path in images if not path.name.startswith("."))


def _label_files(image: Path) -> list[Path]:
    """Returns where YOLO tools keep the labels of *image*."""
    sibling = image.absolute().with_suffix(".txt")
    above, separator, below = str(sibling).rpartition("/images/")
    return [Path(above, "labels", below), sibling] if separator else [sibling]


def _yolo_objects(file: Path) -> list[TrueObject]:
    objects = []
    for number, line in enumerate(_text(file).splitlines(), 1):
        if fields := line.partition("#")[0].split():
            try:
                objects.append(_yolo_object([float(field) for field in fields]))
            except ValueError:
                raise UsageError(
                    f"{file}:{number}: {line[:80]!r}: expected a class number, then centre x, "
                    "centre y, width and height (or a polygon) as fractions of the image"
                ) from None
    return objects


def _yolo_object(numbers: list[float]) -> TrueObject:
    """Raises ValueError unless *numbers* are a class and a normalised box or polygon."""
    class_id, *values = numbers
    normalised = all(-_MARGIN <= value <= 1 + _MARGIN for value in values)
    if not (normalised and math.isfinite(class_id) and class_id >= 0 and class_id.is_integer()):
        raise ValueError
    if len(values) >= 6 and len(values) % 2 == 0:
        xs = values[::2]
        ys = values[1::2]
        return TrueObject(int(class_id), (min(xs), min(ys), max(xs) - min(xs), max(ys) - min(ys)))
    x, y, width, height = values[:4] if len(values) == 5 else values  # a fifth is a confidence
    return TrueObject(int(class_id), (x - width / 2, y - height / 2, width, height))
