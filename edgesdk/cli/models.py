"""``edgesdk models``: lists, pulls, adds, chooses, verifies and removes models."""

from __future__ import annotations

import os
import sys
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich import box
from rich.console import Console
from rich.table import Table

from edgesdk.cli.adapt import adapt
from edgesdk.cli.display import answer, fetching, progress_display
from edgesdk.cli.models_eval import evaluate
from edgesdk.cli.options import Json
from edgesdk.errors import BackendError, CardError, ModelError, NetworkUnavailable, UsageError
from edgesdk.models import ModelCard, ModelRegistry, load_card
from edgesdk.models.description import describe_card, describe_entry
from edgesdk.support.records import print_line

if TYPE_CHECKING:
    from edgesdk.models.validation.verify import VerifyResult

_LISTED_CLASSES = 3

app = typer.Typer(
    help="List, download, add, verify, evaluate and adapt models.\n\n\b\nExample:\n  edgesdk "
    "models pull yolox-nano",
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
)

Cache = Annotated[
    Path | None,
    typer.Option(metavar="DIR", help="Model cache. Default: $XDG_CACHE_HOME/edgesdk."),
]


def _names(incomplete: str) -> list[str]:
    return [e.name for e in ModelRegistry(None).list() if e.name.startswith(incomplete)]


Name = Annotated[
    str,
    typer.Argument(
        help="Model name, sha256:PREFIX, requirements, or the path of a model card.",
        autocompletion=_names,
    ),
]


@app.command("list")
def list_(as_json: Json = False, cache: Cache = None) -> None:
    """List the known models and whether they are installed.

    \b
    Example:
      edgesdk models list
    """
    registry = ModelRegistry(cache)
    rows = [describe_entry(entry) for entry in registry.list()]
    if as_json:
        cache_dir = str(registry.cache)
        document = {"schema": 1, "command": "models list", "cache": cache_dir, "models": rows}
        print_line({**document, "choices": registry.choices()})
        return

    table = Table(box=box.SIMPLE)
    table.add_column("model", no_wrap=True, overflow="fold")
    for column in ("task", "classes", "backends", "installed", "licence"):
        table.add_column(column)
    for row in rows:
        _add_model_row(table, row)
    Console().print(table)
    for requirement, name in registry.choices().items():
        print(f"{requirement!r} uses {name}")


def _add_model_row(table: Table, row: dict[str, Any]) -> None:
    """Adds *row*, a result of ``describe_entry``, to the table of ``models list``."""
    class_names = set(row["labels"].values())
    for head_labels in row["heads"].values():
        class_names.update(head_labels)
    class_summary = ", ".join(sorted(class_names)[:_LISTED_CLASSES])
    if len(class_names) > _LISTED_CLASSES:
        class_summary += f" +{len(class_names) - _LISTED_CLASSES}"

    if row["problem"]:
        installed = "BROKEN"
        class_summary = row["problem"]
    elif row["present"]:
        installed = "yes"
    elif any(variant["pullable"] for variant in row["variants"]):
        installed = "pull"
    else:
        installed = "no"

    backends = dict.fromkeys(name for variant in row["variants"] for name in variant["backends"])
    table.add_row(
        row["name"], row["task"], class_summary, ", ".join(backends), installed, row["licence"]
    )


@app.command()
def pull(
    names: Annotated[
        list[str] | None, typer.Argument(help="Models to download.", autocompletion=_names)
    ] = None,
    every: Annotated[
        bool, typer.Option("--all", help="Download all models in the catalogue.")
    ] = False,
    as_json: Json = False,
    cache: Cache = None,
) -> None:
    """Download models and verify their SHA-256 checksums.

    Models come from their publishers or from packages. An interrupted download resumes. For an
    offline site, set EDGESDK_MODEL_MIRROR to a URL or directory that has the files.

    \b
    Example:
      edgesdk models pull yolox-nano
    """
    registry = ModelRegistry(cache)
    if bool(names) == every:
        raise UsageError("name the models to pull, or use --all (edgesdk models list shows them)")
    if every:
        cards = [e.card for e in registry.list() if e.origin == "catalogue" and e.card]
    else:
        cards = [registry.resolve(name) for name in names or []]

    failures = []
    with progress_display(as_json) as show_progress:
        # One unreachable host must not block the other downloads.
        for card in cards:
            try:
                registry.pull([card], fetching(show_progress))
            except (ModelError, NetworkUnavailable) as error:  # noqa: PERF203
                failures.append((card.name, error))

    if failures:
        _, first_error = failures[0]
        if len(cards) > 1:
            failed_names = ", ".join(name for name, _ in failures)
            first_error.args = (f"not pulled: {failed_names}. {first_error}",)
        raise first_error

    files = {c.name: [str(c.file_of(v)) for v in c.variants] for c in cards}
    document = {"schema": 1, "command": "models pull", "files": files}
    answer(document, as_json, *(f"{name}: {', '.join(paths)}" for name, paths in files.items()))


@app.command()
def add(
    path: Annotated[
        str,
        typer.Argument(
            help="A card (.toml, .json), a model file, its HTTPS URL, or hf://OWNER/REPO[/FILE]."
        ),
    ],
    as_json: Json = False,
    cache: Cache = None,
) -> None:
    """Add a model from a card, a file, a URL or Hugging Face.

    For anything but a card, a model card is generated from the model file.

    \b
    Example:
      edgesdk models add hardhat.onnx
    """
    from edgesdk.models.drafting.card_draft import write_draft
    from edgesdk.models.drafting.importing import import_address, import_file, model_in
    from edgesdk.models.validation.verify import check
    from edgesdk.support.model_references import is_address

    registry = ModelRegistry(cache)
    file = Path(path)
    draft = None
    if is_address(str(path)):
        with progress_display(as_json) as show_progress:
            file, draft = import_address(str(path), registry.cache, fetching(show_progress))
    elif file.is_dir() and not any(file.glob("*.tflite")):
        raise UsageError(f"{file} is a folder; name a card (.toml, .json) or a model file in it")
    elif file.suffix.lower() not in (".toml", ".json"):
        file = model_in(file, registry.cache)
        is_read_only = file.is_file() and not os.access(file.parent, os.W_OK)
        file, draft = import_file(file, registry.cache) if is_read_only else write_draft(file)

    doubtful_parts = draft.doubtful if draft else ()
    if draft and draft.missing_keys:
        raise CardError(
            f"{file} is a draft, because the model file lacks some of what a card needs; "
            f"add to it: {'; '.join((*draft.missing_keys, *doubtful_parts))}. "
            f"Then run: edgesdk models add {file}"
        )

    check(load_card(file))
    card = registry.add(file)
    document = describe_card("models add", card, "added")
    review_lines = [f"  check in the card: {part}" for part in doubtful_parts]
    answer(document, as_json, f"added {card.name} ({card.task}) from {card.path}", *review_lines)


@app.command()
def choose(
    requirement: Annotated[
        str,
        typer.Argument(help='As written in the application, such as "detect, has class person".'),
    ],
    name: Annotated[
        str | None,
        typer.Argument(help="The model to use. Default: the best match.", autocompletion=_names),
    ] = None,
    as_json: Json = False,
    cache: Cache = None,
) -> None:
    """Choose the model that a requirement resolves to.

    Applications use it from their next start. Stored outputs of the previous model are not reused.

    \b
    Example:
      edgesdk models choose "detect, has class person" yolox-nano
    """
    with progress_display(as_json) as show_progress:
        card = ModelRegistry(cache).choose(requirement, name, fetching(show_progress))
    document = {"schema": 1, "command": "models choose", "requirement": requirement}
    text = f"{requirement!r} uses {card.name} from the next start of its applications"
    answer({**document, "name": card.name}, as_json, text)


@app.command()
def show(name: Name, as_json: Json = False, cache: Cache = None) -> None:
    """Show a model's card, files and supported devices.

    \b
    Example:
      edgesdk models show yolox-nano
    """
    registry = ModelRegistry(cache)
    card = registry.resolve(name)
    entry = next((e for e in registry.list() if e.name == card.name), None)
    is_registered = entry is not None and entry.path.resolve() == card.path.resolve()
    document = describe_card(
        "models show", card, entry.origin if entry and is_registered else "file"
    )
    if as_json:
        print_line(document)
        return

    console = Console()
    rows = _card_rows(card, document)

    for key, value in rows.items():
        if value:
            console.print(f"[bold]{key}[/]: ", end="", highlight=False)
            console.print(value, markup=False, highlight=False, soft_wrap=True)


def _card_rows(card: ModelCard, document: dict[str, Any]) -> dict[str, Any]:
    """Returns the lines of ``models show`` by heading. *document* describes *card*."""
    model = document["model"]
    rows = {
        "name": f"{card.name} ({model['origin']})",
        "task": f"{card.task}, decoded as {document['decode']}",
        "about": model["description"],
        "licence": model["licence"],
        "quality": _quality(card),
        "card": model["card"],
        "digest": document["digest"] or "unknown until its files are pulled",
        "backbone": card.document.backbone,
        "labels": ", ".join(f"{i} {name}" for i, name in card.labels.items()),
        **{f"labels of {head}": ", ".join(names) for head, names in model["heads"].items()},
    }

    for variant in card.variants:
        if card.is_present(variant):
            file_state = "installed"
        else:
            file_state = "not pulled" if variant.source else "missing"
        backends_text = " or ".join(variant.backends)
        if variant.precision:
            backends_text += f", {variant.precision}"
        rows[f"file {variant.file}"] = f"{file_state}; {backends_text}; {card.file_of(variant)}"

    for device, variant_text in _variants_by_device(card).items():
        rows[f"on {device}"] = variant_text

    for spec in document["inputs"]:
        shown_keys = (
            {"shape", "dtype", "output", "constant"} if card.backbone else {*spec} - {"name"}
        )
        rows[f"input {spec['name']}"] = ", ".join(
            f"{key} {value}"
            for key, value in spec.items()
            if key in shown_keys and value is not None
        )
    rows |= {f"output {role}": tensor for role, tensor in document["outputs"].items()}
    return rows


def _quality(card: ModelCard) -> str:
    document = card.document
    figures = [] if document.quality is None else [f"{document.quality:g}"]
    figures += [f"{name} {ap:g}" for name, ap in document.class_quality.items()]
    return ", ".join(figures) + (f" ({document.quality_source})" if document.quality_source else "")


def _variants_by_device(card: ModelCard) -> dict[str, str]:
    """Returns, for each local device, the variant of *card* that would run or how to get one."""
    from edgesdk.inference import discover

    runnable_by_chip: dict[str, list[str]] = {}
    failures: dict[str, str] = {}
    for entry in discover():
        if entry.backend is None or not entry.probe().available:
            continue

        runnable_backends = {entry.name, *getattr(entry.backend, "runs_variants_of", ())}
        matching = [
            variant for variant in card.variants if runnable_backends & set(variant.backends)
        ]
        present = [variant for variant in matching if card.is_present(variant)]
        remedy = getattr(entry.backend, "variant_from", "") or f"add a variant for {entry.name}"
        next_step = remedy
        if matching:
            next_step = f"{matching[0].file} is not installed"
            next_step += f": edgesdk models pull {card.name}" if matching[0].source else ""

        try:
            devices = entry.backend.devices()
        except BackendError as error:
            runnable_by_chip[entry.name] = []
            failures[entry.name] = str(error)
            continue

        for device in devices:
            chip = device.chip(entry.name)
            verdicts = [
                (variant, entry.backend.supports(card.model_file(variant), device.name))
                for variant in present
            ]
            supported = [f"{v.file} by {entry.name}" for v, support in verdicts if support]
            runnable = runnable_by_chip.setdefault(chip, [])
            # A runtime may list the CPU as several devices.
            if supported and supported[0] not in runnable:
                runnable.append(supported[0])
            reasons = "; ".join(support.reason for _, support in verdicts if not support)
            if matching or chip not in failures:
                failures[chip] = f"{reasons}: {remedy}" if reasons else next_step

    descriptions = {}
    for chip, runnable in runnable_by_chip.items():
        if not runnable:
            descriptions[chip] = f"nothing yet: {failures[chip]}"
        elif len(runnable) == 1:
            descriptions[chip] = runnable[0]
        else:
            descriptions[chip] = f"the fastest of {', '.join(runnable)}"
    return descriptions


@app.command()
def verify(
    name: Name,
    record: Annotated[
        bool, typer.Option("--record", help="Save the outputs as the card's golden outputs.")
    ] = False,
    as_json: Json = False,
    cache: Cache = None,
    source: Annotated[
        str | None,
        typer.Argument(
            metavar="[PHOTO_OR_CAMERA]",
            help="A photo, a folder of photos, a video or a camera's URI that shows the model's "
            "objects.",
        ),
    ] = None,
) -> None:
    """Check a model's outputs on every local device.

    With a photo or a camera, it counts how many of the CPU's objects each device finds there.
    Otherwise it runs the card's golden input, and compares the outputs with its golden outputs.

    \b
    Example:
      edgesdk models verify yolox-nano
      edgesdk models verify helmets rtsp://user:password@192.168.1.20/stream1
    """
    from edgesdk.inference.artifacts import ArtifactCache
    from edgesdk.models.comparison.device_tests import DeviceTests
    from edgesdk.models.validation.verify import verify as run_golden

    registry = ModelRegistry(cache)
    card = registry.resolve(name)
    if record and source is not None:
        raise UsageError("--record saves the outputs of the golden input; omit the photo or camera")

    frames = []
    if source is not None:
        from edgesdk.cli.models_frames import frames_to_verify

        frames = frames_to_verify(card, source)
    device_tests = DeviceTests(ArtifactCache(registry.cache / "artefacts"), frames)
    device_test = None if record else device_tests  # golden outputs are in float32

    verdicts = []
    for verdict in run_golden(card, recording=record, device_test=device_test):
        verdicts.append(verdict)
        if not as_json:
            _print_verify_result(verdict)

    outcomes = {v.outcome for v in verdicts}
    agrees = not outcomes & {"disagrees", "failed"} and bool(outcomes & {"agrees", "runs"})
    if as_json:
        rows = [{k: v for k, v in asdict(result).items() if k != "outputs"} for result in verdicts]
        document = {"schema": 1, "command": "models verify", "name": card.name}
        print_line({**document, "agrees": agrees, "verdicts": rows})

    if record:
        _record(card, verdicts)
    if not agrees:
        raise typer.Exit(4 if outcomes == {"unavailable"} else 3)


@app.command()
def variant(
    model: Annotated[str, typer.Argument(help="File name of Frigate's model, or its name in top.")],
    file: Annotated[Path | None, typer.Argument(help="The same model in another format.")] = None,
    clear: Annotated[bool, typer.Option("--clear", help="Remove the added variants.")] = False,
    as_json: Json = False,
    cache: Cache = None,
) -> None:
    """Add a file for another kind of device to Frigate's model.

    Run this on the NVR host. The file is verified against the upload, and then distributed.
    After serve --frigate-config, it can also be added before Frigate's first upload.

    \b
    Example:
      edgesdk models variant edgetpu_model.tflite cpu_model.tflite
    """
    from edgesdk.integrations.frigate import variants
    from edgesdk.integrations.pool.config import pool_registry

    registry = pool_registry() if cache is None else ModelRegistry(cache)
    if clear == (file is not None):
        raise UsageError("give either the variant's file or --clear")

    document = {"schema": 1, "command": "models variant"}
    if file is None:
        count = variants.remove_variants(registry, model)
        answer({**document, "removed": count}, as_json, f"variants removed: {count}")
        return

    if variants.is_awaited(registry, model):
        for result in variants.add_waiting_variant(registry, model, file):
            if not as_json:
                _print_verify_result(result)
        text = f"added {file.name}; the pool uses it as soon as Frigate uploads {model}"
        answer({**document, "name": model, "compared": False}, as_json, text)
        return

    card, results, compared = variants.add_variant(registry, model, file)
    if not as_json:
        for result in results:
            _print_verify_result(result)
    text = f"added {file.name}; the model is now {card.name}"
    if not compared:
        text += (
            "\nThe files were not compared, because this machine could not run both. On a node "
            f"that has both devices, stop edgesdk and run: edgesdk models verify {card.name}"
        )
    answer({**document, "name": card.name, "compared": compared}, as_json, text)


@app.command()
def remove(name: Name, as_json: Json = False, cache: Cache = None) -> None:
    """Unregister an added model without deleting its files.

    \b
    Example:
      edgesdk models remove hardhat
    """
    registry = ModelRegistry(cache)
    registry.remove(name)
    document = {"schema": 1, "command": "models remove", "name": name}
    answer(document, as_json, f"removed {name}; its files were not deleted")


app.command("eval")(evaluate)
app.command()(adapt)


def _print_verify_result(verdict: VerifyResult) -> None:
    style = {"agrees": "green", "runs": "green", "disagrees": "bold red", "failed": "bold red"}
    runtime_text = (
        f" {verdict.backend_version} on {verdict.executed_on}" if verdict.executed_on else ""
    )
    if verdict.precision and verdict.device != "CPU":
        runtime_text += f" in {verdict.precision}"
    timing = f", {verdict.milliseconds:.1f} ms" if verdict.milliseconds is not None else ""
    console = Console()
    console.print(verdict.outcome, style=style.get(verdict.outcome, "yellow"), end="")
    console.print(
        f": {verdict.file} with {verdict.backend}{runtime_text}{timing}"
        + (f" ({verdict.detail})" if verdict.detail else ""),
        markup=False,
        highlight=False,
        soft_wrap=True,
    )
    for role, tensor in verdict.inferred.items():
        console.print(f"  the output {tensor!r} plays the role {role} (inferred)", markup=False)


def _record(card: ModelCard, verdicts: list[VerifyResult]) -> None:
    from edgesdk.models.validation.verify import record_golden

    with_outputs = [v for v in verdicts if v.outputs]
    if not with_outputs:
        raise CardError(
            f"{card.name} ran on no backend, so no outputs were recorded; run edgesdk doctor to "
            "check the backends"
        )
    golden = card.document.golden
    target = card.path.parent / (golden.outputs if golden else f"{card.name}.golden.json")
    try:
        target.write_bytes(record_golden(with_outputs[0]))
    except OSError as e:
        raise CardError(f"{target} cannot be written: {e.strerror}") from None
    hint = f'; add it to the card with: golden = {{ outputs = "{target.name}" }}'
    print(f"wrote {target}{'' if golden else hint}", file=sys.stderr)
