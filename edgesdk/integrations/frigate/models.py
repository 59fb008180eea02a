"""Stores the models that Frigate uploads, their further variants, and their cards.

Each upload has a folder in ``<cache>/frigate``, named by its SHA-256. It holds the file, the
variants that the administrator added, the tensor shapes of each, and the generated cards. Variants
that were added before their upload wait in ``<cache>/frigate/waiting``.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import msgspec

from edgesdk.errors import ModelInvalid, ModelNotFound
from edgesdk.integrations.frigate.cards import (
    InputForm,
    VariantFile,
    card_document,
    input_size,
    likely_form,
)
from edgesdk.models.download import storage_error
from edgesdk.models.drafting.file_format import BACKENDS, format_of, read_signature
from edgesdk.models.signature import Signature
from edgesdk.support.files import write_atomically

if TYPE_CHECKING:
    from edgesdk.models import ModelRegistry
    from edgesdk.models.card import ModelCard

log = logging.getLogger(__name__)

MAX_MODEL_BYTES = 512 << 20
_MAX_INDEX_BYTES = 1 << 20
_FOLDER = re.compile(r"[0-9a-f]{16}")
_SUFFIX_PATTERN = "|".join(map(re.escape, BACKENDS))
_VARIANT = re.compile(rf"variant-([0-9a-f]{{64}})({_SUFFIX_PATTERN})")
# The files that this module writes for an upload; the last are the cards of release 0.2.
_OWN_FILE = re.compile(
    rf"model({_SUFFIX_PATTERN})(\.signature)?|model\.bin|frigate-.+\.json|\w+-\d+x\d+-\w+-\d+\.json"
)
_T = TypeVar("_T")


class ReceivedModel(msgspec.Struct):
    """An uploaded model file.

    Attributes:
        suffix: Its format.
        form: The request format in which it last ran.
        has_run: Whether a node of the pool has ever loaded it.
    """

    sha256: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    suffix: Annotated[str, msgspec.Meta(pattern=rf"^({_SUFFIX_PATTERN})\Z")]
    form: InputForm | None = None
    has_run: bool = False


class FrigateModels:
    """Stores uploaded model files by SHA-256, and registers a card for each input format. The
    files persist across restarts. Not thread-safe.
    """

    def __init__(self, registry: ModelRegistry) -> None:
        self.registry = registry
        self._folder = registry.cache / "frigate"
        self._index = self._folder / "received.json"
        self._ir_paths = self._folder / "openvino.json"
        self._forms = self._folder / "configured.json"
        self._cards: dict[Path, ModelCard] = {}
        self._signatures: dict[Path, Signature | None] = {}
        # Frigate uploads again whatever is missing here.
        index = read_json(self._index, dict[str, ReceivedModel]) or {}
        self._received = {name: stored for name, stored in index.items() if self.has_file(stored)}
        self._saved = msgspec.json.encode(self._received)

    def __contains__(self, name: str) -> bool:
        return name in self._received

    def __len__(self) -> int:
        return len(self._received)

    def __getitem__(self, name: str) -> ReceivedModel:
        return self._received[name]

    def names(self) -> list[str]:
        """Returns the names of the stored files, most recently used or uploaded last."""
        return list(self._received)

    def has_file(self, received: ReceivedModel) -> bool:
        return os.path.isfile(self.file(received))

    def file(self, received: ReceivedModel) -> Path:
        return self._folder / received.sha256[:16] / f"model{received.suffix}"

    def store(self, name: str, data: bytes) -> ReceivedModel:
        """Writes the upload *name*, whose format is identified by its content. May take seconds.

        Raises ModelInvalid if the file is damaged or of an unknown format, or if it is an OpenVINO
        IR whose weights are not known; and ModelError if it cannot be written.
        """
        suffix = format_of(data)
        if not suffix:
            raise ModelInvalid(
                f"Frigate's model {name} is damaged, or is not an ONNX, TensorFlow Lite, OpenVINO, "
                "Hailo or RKNN file; edgesdk serve --frigate-config prints settings that work"
            )

        weights = self._weights_of(name, data) if suffix == ".xml" else b""
        digest = hashlib.sha256(data)
        digest.update(weights)
        received = ReceivedModel(digest.hexdigest(), suffix)
        target = self.file(received)
        write_if_changed(target, data)
        if weights:
            write_if_changed(target.with_suffix(".bin"), weights)

        if self._signatures.get(target) is None:
            self._signatures.pop(target, None)  # its accelerator may have become available
        try:
            self.signature(target)
        except ModelInvalid as error:
            self._delete(target.parent)
            message = str(error).replace(str(target), name)
            raise ModelInvalid(f"Frigate's model {name} is damaged: {message}") from None

        self._adopt_waiting(name, target)
        return next(
            (stored for stored in self._received.values() if _is_same_file(stored, received)),
            received,
        )

    def waiting_folder(self, name: str) -> Path:
        """Returns the folder of the variants for the next upload of *name*."""
        return self._folder / "waiting" / hashlib.sha256(os.fsencode(name)).hexdigest()[:16]

    def variants_for(self, name: str) -> list[Path]:
        """Returns the variants of the latest upload of *name*, and those for its next one."""
        added = self.variant_paths(self._received[name]) if name in self._received else []
        return [*added, *_variants_in(self.waiting_folder(name))]

    def _adopt_waiting(self, name: str, upload: Path) -> None:
        """Moves the variants that wait for *name* into the folder of the file *upload*."""
        size = input_size(self.signature(upload))
        for path in _variants_in(self.waiting_folder(name)):
            try:
                if size and input_size(read_signature(path)) not in (None, size):
                    raise ModelInvalid("it has another input size")
                for part in (path.with_suffix(".bin"), path):  # the weights first
                    if part.exists():
                        part.replace(upload.with_name(part.name))
            except (ModelInvalid, OSError) as error:  # noqa: PERF203
                log.warning("the variant %s was not added to %s: %s", path, name, error)

    def configured_form(self, name: str) -> InputForm | None:
        """Returns what :meth:`add_form` recorded for *name*."""
        return (read_json(self._forms, dict[str, InputForm]) or {}).get(name)

    def keep(self, name: str, received: ReceivedModel) -> None:
        """Records the result of :meth:`store` as the latest upload of *name*. Raises ModelError."""
        self._received.pop(name, None)
        self._received[name] = received
        self.flush()

    def add_weights(self, xml: Path) -> None:
        """Records where the ``.bin`` of the OpenVINO IR *xml* is, because Frigate uploads only the
        ``.xml``. Raises ModelError."""
        paths = dict.fromkeys([str(xml.resolve()), *(read_json(self._ir_paths, list[str]) or ())])
        write_if_changed(self._ir_paths, msgspec.json.encode(list(paths)[:16]))

    def add_form(self, name: str, form: InputForm) -> None:
        """Records the requests that Frigate's configuration implies for the file *name*. Raises
        ModelError."""
        others = read_json(self._forms, dict[str, InputForm]) or {}
        forms = {
            name: form,
            **{key: other_form for key, other_form in others.items() if key != name},
        }
        write_if_changed(self._forms, msgspec.json.encode(dict(list(forms.items())[:16])))

    def _weights_of(self, name: str, xml: bytes) -> bytes:
        contents = set()
        paths = [Path(path) for path in read_json(self._ir_paths, list[str]) or ()]
        for path in [path for path in paths if path.name == name]:
            with suppress(OSError):
                weights = path.with_suffix(".bin")
                if path.read_bytes() == xml and weights.stat().st_size <= MAX_MODEL_BYTES:
                    contents.add(weights.read_bytes())
        if len(contents) > 1:
            raise ModelInvalid(
                f"several OpenVINO models named {name} have different weights; rename the files of "
                "the current one, and run edgesdk serve --frigate-config again"
            )
        if not contents:
            raise ModelInvalid(
                f"Frigate sends the OpenVINO model {name} without its weights; run edgesdk serve "
                "--frigate-config with Frigate's config.yml, and use the printed settings"
            )
        return contents.pop()

    def signature(self, file: Path) -> Signature | None:
        """Returns the tensors of a stored *file*, if known. Raises ModelInvalid."""
        if file not in self._signatures:
            # Saved, because an accelerator that is in use cannot open the file for another process.
            saved = file.with_name(f"{file.name}.signature")
            signature = read_json(saved, Signature) or read_signature(file)
            if signature is not None:
                write_if_changed(saved, msgspec.json.encode(signature))
            self._signatures[file] = signature
        return self._signatures[file]

    def variant_paths(self, received: ReceivedModel) -> list[Path]:
        """Returns the files that were added as variants of an upload."""
        return _variants_in(self.file(received).parent)

    def files(self, received: ReceivedModel) -> list[VariantFile]:
        """Describes an upload, followed by its variants. Raises ModelError."""
        first = self.file(received)
        files = [VariantFile(first.name, received.suffix, received.sha256, self.signature(first))]
        for path in self.variant_paths(received):
            digest, suffix = _VARIANT.findall(path.name)[0]
            files.append(VariantFile(path.name, suffix, digest, self.signature(path)))
        return files

    def expected_form(self, received: ReceivedModel) -> InputForm:
        """Returns the format in which an upload last ran, or else the likeliest one."""
        if received.form:
            return received.form
        forms = read_json(self._forms, dict[str, InputForm]) or {}
        names = [name for name, stored in self._received.items() if _is_same_file(stored, received)]
        configured = next((forms[name] for name in reversed(names) if name in forms), None)
        return likely_form(self.files(received)[0], configured)

    def card(self, name: str, form: InputForm, received: ReceivedModel | None = None) -> ModelCard:
        """Returns the registered card of *received*, by default the latest upload of *name*, for
        requests of *form*.

        Raises ModelInvalid for an unknown model type, and CardError if the file does not match it.
        """
        received = received or self._received[name]
        document = card_document(name, self.files(received), form)
        path = self.file(received).with_name(f"{document['name']}.json")
        if path not in self._cards or not path.exists():
            write_if_changed(path, json.dumps(document, indent=1).encode())
            self._cards[path] = self.registry.add(path)
        return self._cards[path]

    def prune(self, used: Collection[ReceivedModel], unload: Callable[[ModelCard], bool]) -> None:
        """Deletes the uploads that are not *used* and have no added variants.

        *unload* takes a card out of service; if it returns False, the upload stays.
        """
        used_folders = {self.file(received).parent for received in used}
        with suppress(OSError):
            for folder in list(self._folder.iterdir()):
                is_ours = _FOLDER.fullmatch(folder.name) and not folder.is_symlink()
                if is_ours and folder not in used_folders and not _variants_in(folder):
                    self._retire(folder, unload)
        self._received = {
            name: stored for name, stored in self._received.items() if self.has_file(stored)
        }
        self.flush()

    def flush(self) -> None:
        """Saves changes to the uploads' records. Raises ModelError."""
        data = msgspec.json.encode(self._received)
        if data != self._saved:
            write_if_changed(self._index, data)
            self._saved = data

    def owns(self, card: ModelCard) -> bool:
        """Returns whether *card* was generated for an upload."""
        return card.directory.parent == self._folder.resolve()

    def _retire(self, folder: Path, unload: Callable[[ModelCard], bool]) -> None:
        resolved = folder.resolve()
        entries = [entry for entry in self.registry.list() if entry.path.parent == resolved]
        if any(not _OWN_FILE.fullmatch(entry.path.name) for entry in entries):
            return  # the administrator wrote a card for this file
        if all([entry.card is None or unload(entry.card) for entry in entries]):  # noqa: C419
            for entry in entries:
                with suppress(ModelNotFound):
                    self.registry.remove(entry.name)
            self._delete(folder)
            log.info("deleted the unused upload %s", folder)

    def _delete(self, folder: Path) -> None:
        with suppress(OSError):  # a folder with other files stays
            for file in list(folder.iterdir()):
                if _OWN_FILE.fullmatch(file.name):
                    file.unlink()
                    self._cards.pop(file, None)
                    self._signatures.pop(file, None)
            folder.rmdir()


def read_json(path: Path, kind: type[_T]) -> _T | None:
    """Returns the content of a small JSON file; None if it is missing or is not a *kind*."""
    with suppress(OSError, ValueError, msgspec.DecodeError), path.open("rb") as file:
        document: Any = msgspec.json.decode(file.read(_MAX_INDEX_BYTES), type=kind)
        return document  # type: ignore[no-any-return]
    return None


def write_if_changed(path: Path, data: bytes, mode: int = 0o666) -> None:
    """Writes *data* atomically, unless *path* already holds it. Raises ModelError."""
    with suppress(OSError):
        if path.stat().st_size == len(data) and path.read_bytes() == data:
            return
    try:  # `models variant` and the running pool may write one file at the same time
        write_atomically(path, data, mode=mode, durable=True)
    except OSError as error:
        raise storage_error(error, path) from None


def _variants_in(folder: Path) -> list[Path]:
    return sorted(path for path in folder.glob("variant-*") if _VARIANT.fullmatch(path.name))


def _is_same_file(first: ReceivedModel, other: ReceivedModel) -> bool:
    return (first.sha256, first.suffix) == (other.sha256, other.suffix)
