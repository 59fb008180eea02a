"""Creates a card in the cache for a model at a URL, on the Hugging Face Hub, or in a folder that
must not be written to.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
import zlib
from contextlib import suppress
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Annotated, Any
from urllib.parse import unquote, urlsplit

import msgspec

from edgesdk.errors import (
    DigestMismatch,
    ModelError,
    ModelInvalid,
    ModelNotFound,
    ModelUnsupported,
    UsageError,
)
from edgesdk.inference.model_file import fingerprint, has_fingerprint, model_files, weight_names
from edgesdk.models.bare_file import EDGE_TPU_SUFFIX, check_not_pytorch
from edgesdk.models.download import locked, storage_error, weights_location
from edgesdk.models.labels import LABEL_FILES
from edgesdk.models.metadata import exporter_sidecars, timm_settings
from edgesdk.models.remote import (
    HubAddress,
    Progress,
    hub_endpoint,
    read_document,
    transfer,
    url_of,
)
from edgesdk.support import toml
from edgesdk.support.child import is_bundled
from edgesdk.support.files import write_atomically
from edgesdk.support.model_references import MODEL_SUFFIXES
from edgesdk.support.redaction import redact

if TYPE_CHECKING:
    from edgesdk.models.drafting.card_draft import Draft

CONFIGS = ("config.json", "preprocessor_config.json")
_WEIGHTS = "model.safetensors"  # other formats of the Hub run code when they are loaded
_EXPORT_TASKS = ("object-detection", "image-classification")
_MAX_LISTING_BYTES = 16 << 20
_MAX_UNZIPPED_BYTES = 256 << 20


class _HubFile(msgspec.Struct):
    rfilename: str


class _HubModel(msgspec.Struct):
    sha: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{40}$")]
    siblings: list[_HubFile] = []
    pipeline_tag: str | None = None


class SavedDraft(msgspec.Struct):
    """Holds a :class:`~edgesdk.models.drafting.card_draft.Draft` as the cache stores it."""

    text: str
    missing_keys: tuple[str, ...]
    doubtful: tuple[str, ...]


class _Import(msgspec.Struct):
    """A finished import: its *card* and the *files* beside it, in a *folder* of the cache."""

    folder: str
    card: str
    files: list[str]
    draft: SavedDraft


def recall_import(identity: str, cache: Path) -> tuple[Path, SavedDraft] | None:
    """Returns the last result of importing the address or the file of *identity*; None if there
    was none, or its files are gone. Reads no model and needs no network."""
    with suppress(OSError, msgspec.DecodeError):
        saved = msgspec.json.decode(_import_record(cache, identity).read_bytes(), type=_Import)
        folder = cache / "models" / "added" / saved.folder
        if all((folder / name).is_file() for name in (saved.card, *saved.files)):
            return folder / saved.card, saved.draft
    return None


def model_in(path: Path, cache: Path) -> Path:
    """Returns the TensorFlow Lite model in the folder or ZIP file *path*, as Teachable Machine
    delivers it. Any other path is returned unchanged. Raises ModelError."""
    is_zip = path.suffix.lower() == ".zip" and os.path.isfile(path)
    if not is_zip and not os.path.isdir(path):
        return path

    folder = _unzip(path, cache) if is_zip else path
    models = sorted(folder.glob("[!.]*.tflite"))
    # An Edge TPU file and its CPU counterpart are one model.
    if len({model.name.replace(EDGE_TPU_SUFFIX, ".tflite") for model in models}) != 1:
        problem = "a ZIP file; unpack it and" if is_zip else "a folder;"
        raise ModelNotFound(
            f"{path}: {problem} name the model file in it, or its card. In Teachable Machine, "
            "export the model as TensorFlow Lite"
        )
    return models[0]


def _unzip(path: Path, cache: Path) -> Path:
    """Returns a folder in *cache* with the TensorFlow Lite files and labels of the ZIP file."""
    try:
        # The folder's name becomes that of a model called model.tflite.
        folder = _folder(cache, fingerprint(path)) / (path.stem.strip(".") or "model")
        with zipfile.ZipFile(path) as archive:
            members = [n for n in archive.namelist() if n.endswith((".tflite", *LABEL_FILES))]
            targets = {folder / PurePosixPath(member).name: member for member in members}
            size = sum(archive.getinfo(member).file_size for member in members)
            if len(targets) < len(members) or size > _MAX_UNZIPPED_BYTES:
                raise ModelInvalid(f"{path} holds too much; unpack it and name one model file")
            for target, member in targets.items():
                if not target.exists():
                    write_atomically(target, archive.read(member))
    except (OSError, EOFError, RuntimeError, zipfile.BadZipFile, zlib.error) as error:
        raise ModelInvalid(f"{path} cannot be unpacked ({error}); download it again") from None
    return folder


def import_file(model: Path, cache: Path, identity: str = "") -> tuple[Path, Draft]:
    """Drafts a card in *cache* that refers to *model* by symbolic links.

    Each *identity*, by default the model's path and fingerprint, has its own card. Returns the
    card's path and its draft. Raises as :func:`~edgesdk.models.drafting.card_draft.draft_card`.
    """
    from edgesdk.models.drafting.card_draft import draft_card  # a recalled import needs none of it

    model = model.absolute()
    draft = draft_card(model)
    identity = identity or f"{model} {fingerprint(model)}"
    folder = _folder(cache, identity)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for variant in toml.loads(draft.text)["variants"]:
            for file in model_files(model.with_name(variant["file"])):
                link = folder / file.relative_to(model.parent)
                link.parent.mkdir(parents=True, exist_ok=True)
                if not link.exists():
                    link.unlink(missing_ok=True)
                with suppress(FileExistsError):  # another process may be using it
                    link.symlink_to(file)
        return _save_card(folder / model.name, draft, cache, identity)
    except OSError as error:
        raise storage_error(error, folder) from None


def import_address(address: str, cache: Path, progress: Progress) -> tuple[Path, Draft]:
    """Downloads the model at *address* into *cache*, and drafts a card that pins its SHA-256.

    *address* is ``https://HOST/FILE`` or ``hf://OWNER/REPO[@REVISION][/FILE]``, optionally followed
    by ``#sha256=HEX``. Returns the card's path and its draft.

    :raises UsageError: the address is malformed or ambiguous, or an export lacks its extra.
    :raises NetworkUnavailable, ModelError, BackendUnavailable: it cannot be fetched or loaded.
    """
    from edgesdk.models.drafting.card_draft import draft_card

    identity = address
    address, _, fragment = address.partition("#")
    if fragment and not re.fullmatch("sha256=[0-9a-fA-F]{64}", fragment):
        raise UsageError(f"#{fragment}: expected #sha256= and 64 hex digits")
    expected_sha256 = fragment.removeprefix("sha256=")

    root = cache / "models" / "added"
    try:
        with locked(root, "import"):
            fetch = _from_hub if address.startswith("hf://") else _from_url
            model, name, source = fetch(address, cache, progress)
            if fragment and not has_fingerprint(model, expected_sha256):
                actual = fingerprint(model)
                if not any(model.parent.glob("*.card.toml")):  # else an added model uses it
                    shutil.rmtree(model.parent)
                raise DigestMismatch(f"{model.name} has sha256 {actual}, not {expected_sha256}")

            draft = draft_card(model)
            name = re.sub(r"[^A-Za-z0-9._-]+", "-", name).strip("-._")[:100] or "model"
            draft = replace(draft, text=_with_name_and_source(draft.text, name, source))
            return _save_card(model, draft, cache, identity)
    except OSError as error:
        raise storage_error(error, root) from None


def _with_name_and_source(card: str, name: str, source: str | None) -> str:
    """Sets the model's *name* and its first variant's *source* in the draft *card*."""
    import tomlkit

    document: Any = tomlkit.parse(card)
    document["name"] = name
    if source:
        document["variants"][0]["source"] = source
    return tomlkit.dumps(document)


def _folder(cache: Path, identity: str) -> Path:
    return cache / "models" / "added" / hashlib.sha256(os.fsencode(identity)).hexdigest()[:12]


def _import_record(cache: Path, identity: str) -> Path:
    digest = hashlib.sha256(os.fsencode(identity)).hexdigest()
    return cache / "models" / "imports" / f"{digest}.json"


def _save_card(model: Path, draft: Draft, cache: Path, identity: str) -> tuple[Path, Draft]:
    """Writes the card beside *model*. One from an earlier import stays: it may have been edited."""
    card = model.with_name(f"{model.stem}.card.toml")
    is_new = not card.exists()
    draft.write_files(model.parent)
    if is_new:
        write_atomically(card, draft.text.encode())
    files = [str(file.relative_to(model.parent)) for file in model_files(model)]
    files += draft.files
    saved = SavedDraft(draft.text, draft.missing_keys, draft.doubtful)
    record = _Import(model.parent.name, card.name, files, saved)
    write_atomically(_import_record(cache, identity), msgspec.json.encode(record))
    is_edited = not is_new and card.read_bytes() != draft.text.encode()
    if is_edited:  # the notes describe the new draft, and not this card
        note = "all keys (the card of an earlier import is kept; delete it for a new draft)"
        return card, replace(draft, missing_keys=(), doubtful=(note,))
    return card, draft


def _from_url(url: str, cache: Path, progress: Progress) -> tuple[Path, str, str]:
    """Returns the model's file, a name for it, and the source for its card."""
    parts = urlsplit(url_of(url))
    file = PurePosixPath(PurePosixPath(unquote(parts.path)).name)
    _check_kind(file, redact(url))
    # The content of a URL may change, so nothing of an earlier run is reused.
    with tempfile.TemporaryDirectory(dir=cache / "models" / "added") as temporary:
        downloaded = Path(temporary, file)
        _download_model(url, downloaded, progress)
        model = _folder(cache, fingerprint(downloaded)) / file
        for part in model_files(downloaded):
            target = model.parent / part.relative_to(temporary)
            target.parent.mkdir(parents=True, exist_ok=True)
            part.replace(target)
    # Credentials and signed queries are secrets, and expire: they do not belong in a card.
    return model, file.stem, "" if parts.username or parts.query else url.replace(" ", "%20")


def _check_kind(file: PurePosixPath, address: str) -> None:
    check_not_pytorch(Path(file.name))
    if file.suffix not in MODEL_SUFFIXES or not file.name.isprintable():
        raise UsageError(
            f"{address} does not name a model file ({', '.join(MODEL_SUFFIXES)}); for a Hugging "
            "Face repository, write hf://OWNER/REPO"
        )


def _download_model(url: str, target: Path, progress: Progress) -> None:
    _download(url, target, progress)
    for name in weight_names(target):
        _download(weights_location(url, name), target.parent / name, progress)


def _download(url: str, target: Path, progress: Progress) -> None:
    if not target.exists():
        partial = target.with_name(f".{target.name}.partial")
        target.parent.mkdir(parents=True, exist_ok=True)
        transfer(url, partial, progress)
        partial.replace(target)


def _from_hub(address: str, cache: Path, progress: Progress) -> tuple[Path, str, str]:
    """As :func:`_from_url`. The source names a commit; an exported model has none."""
    hub = HubAddress.parse(address)
    url = f"{hub_endpoint()}/api/models/{hub.repository}/revision/{hub.revision}"
    try:
        listing = msgspec.json.decode(read_document(url, _MAX_LISTING_BYTES), type=_HubModel)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ModelError(f"{redact(url)} did not describe a model: {error}") from None

    files = [sibling.rfilename for sibling in listing.siblings]
    hub = replace(hub, revision=listing.sha, file=_model_among(hub, files))
    folder = _folder(cache, str(hub))
    name = hub.repository.partition("/")[2]
    if hub.file:
        _check_kind(PurePosixPath(hub.file), address)
    elif not (folder / "model.onnx").exists():
        _check_exportable(hub, listing, files)

    for config in (config for config in CONFIGS if config in files):
        _download(url_of(str(replace(hub, file=config))), folder / config, progress)
    if not hub.file:
        return _export(hub, listing.pipeline_tag or "", folder, progress), name, ""

    model = folder / PurePosixPath(hub.file).name
    _download_model(url_of(str(hub)), model, progress)
    for sidecar in (*exporter_sidecars(model.name), *LABEL_FILES):
        if (sibling := str(PurePosixPath(hub.file).with_name(sidecar))) in files:
            _download(url_of(str(replace(hub, file=sibling))), folder / sidecar, progress)
    if model.stem.startswith("model"):
        return model, name + model.stem.removeprefix("model"), str(hub)
    return model, model.stem, str(hub)


def _model_among(hub: HubAddress, files: list[str]) -> str:
    """Returns the repository's model file that *hub* means; empty if it has no ONNX file."""
    onnx = [file for file in files if file.endswith(".onnx")]
    examples = ", ".join(onnx[:10]) or "no ONNX file"
    if hub.file and hub.file not in files:
        raise ModelNotFound(f"{hub.repository} has no file {hub.file!r}; it has {examples}")
    conventional = [file for file in ("onnx/model.onnx", "model.onnx") if file in onnx]
    if not hub.file and not conventional and len(onnx) > 1:
        raise UsageError(f"{hub.repository} has {examples}; name one: hf://{hub.repository}/FILE")
    return next(filter(None, [hub.file, *conventional, *onnx]), "")


def _check_exportable(hub: HubAddress, listing: _HubModel, files: list[str]) -> None:
    problem = f"{hub.repository} has no ONNX file"
    if not {_WEIGHTS, CONFIGS[0]} <= set(files) or listing.pipeline_tag not in _EXPORT_TASKS:
        raise ModelNotFound(
            f"{problem}, and cannot be exported: that needs {_WEIGHTS}, {CONFIGS[0]} and the task "
            f"{' or '.join(_EXPORT_TASKS)} (it has {listing.pipeline_tag!r}). Name another model "
            f"file with hf://{hub.repository}/FILE, or export it with its own tools"
        )
    if find_spec("optimum") is None:
        raise UsageError(f"{problem}; to export it, install the extra: pip install '.[export]'")


def _export(hub: HubAddress, task: str, folder: Path, progress: Progress) -> Path:
    """Exports with Optimum or timm, in a process of its own. No code of the repository is run."""
    model = folder / "model.onnx"
    if model.exists():
        return model
    if is_bundled():
        raise ModelUnsupported(
            f"{hub.repository} must be exported to ONNX, which a bundled program cannot do; "
            "import it with the edgesdk command, and ship its card and files"
        )
    _download(url_of(str(replace(hub, file=_WEIGHTS))), folder / _WEIGHTS, progress)
    progress(f"the ONNX export of {hub.repository}", 0, None)

    with tempfile.TemporaryDirectory(dir=folder.parent) as work_folder:
        exported = Path(work_folder, model.name).absolute()
        source = str(folder.absolute())
        command = ["optimum.exporters.onnx", "--model", source, "--task", task, "."]
        if timm_settings(folder):
            command = ["edgesdk.models.drafting.timm_export", source, str(exported)]
        process = subprocess.run(
            [sys.executable, "-m", *command],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            cwd=work_folder,
            check=False,
        )
        if process.returncode or not exported.exists():
            last_line = redact(process.stderr.decode(errors="replace")).strip().rpartition("\n")[2]
            raise ModelInvalid(f"cannot export {hub.repository} to ONNX: {last_line[:300]}")
        for part in reversed(model_files(exported)):  # the .onnx marks the export as complete
            part.replace(folder / part.name)
    os.unlink(folder / _WEIGHTS)
    return model
