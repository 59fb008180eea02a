"""``edgesdk models eval``: measures a detector's accuracy on labelled images."""

from __future__ import annotations

from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from typer import Argument, Option

from edgesdk.cli.display import fetching, progress_display
from edgesdk.cli.options import Json
from edgesdk.errors import BackendError, BackendUnavailable, EdgeError, ModelError, UsageError
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.support.durations import format_count
from edgesdk.support.records import print_line

if TYPE_CHECKING:
    from edgesdk.models.validation.dataset import Dataset
    from edgesdk.models.validation.evaluation import EvalTarget, ModelAccuracy

_PLOTTED_CLASSES = 8
_LISTED_CLASSES = 8


def evaluate(
    model: Annotated[str, Argument(help="Model name, requirements, or the path of a model card.")],
    dataset: Annotated[
        Path, Argument(help="A COCO .json file, a YOLO data.yaml, or the dataset's folder.")
    ],
    images: Annotated[
        Path | None,
        Option(metavar="DIR", help="Image directory, if it is not found automatically."),
    ] = None,
    score: Annotated[
        float | None,
        Option(metavar="0..1", help="Score threshold for recall. Default: the card's."),
    ] = None,
    backend: Annotated[
        list[str] | None, Option(metavar="NAME", help="Use only this backend. Repeatable.")
    ] = None,
    limit: Annotated[
        int | None, Option(min=1, metavar="N", help="Use only the first N images.")
    ] = None,
    threads: Annotated[
        int, Option(min=0, max=1024, metavar="N", help="Inference threads; 0 uses all cores.")
    ] = 0,
    plot: Annotated[
        Path | None,
        Option(metavar="FILE", help="Write precision-recall curves to a .png, .svg or .pdf file."),
    ] = None,
    as_json: Json = False,
    cache: Annotated[
        Path | None, Option(metavar="DIR", help="Model cache. Default: $XDG_CACHE_HOME/edgesdk.")
    ] = None,
) -> None:
    """Measure a detector's mAP, recall and speed on labelled images.

    Every variant runs on every device of this machine.

    \b
    Example:
      edgesdk models eval yolox-nano annotations/instances_val2017.json
    """
    from edgesdk.models.validation.dataset import read_dataset
    from edgesdk.models.validation.evaluation import check_evaluable, evaluate_model, targets_of

    if score is not None and not 0 <= score <= 1:
        raise UsageError(f"--score {score}: expected a number from 0 to 1")
    pyplot = None if plot is None else _prepare_plot(plot)
    registry = ModelRegistry(cache)
    card = registry.resolve(model)
    check_evaluable(card)
    data = read_dataset(dataset, images, card.labels)
    data = replace(data, images=data.images[:limit])
    threshold: float = getattr(card.decode, "score", 0.0) if score is None else score

    results: list[tuple[EvalTarget, ModelAccuracy]] = []
    failures: list[tuple[EvalTarget, EdgeError]] = []
    with progress_display(as_json) as show_progress:
        if not card.has_files:
            registry.pull([card], fetching(show_progress))
        for target in targets_of(card, backend or ()):
            progress = partial(show_progress, f"evaluating {_title(target)}")
            try:
                accuracy = evaluate_model(
                    card, target, data, score=threshold, threads=threads, progress=progress
                )
                results.append((target, accuracy))
            except (ModelError, BackendError) as error:
                failures.append((target, error))

    if failures and not results:
        _, first_error = failures[0]
        raise first_error
    if not results:
        raise _no_backend_error(card, backend)

    if as_json:
        print_line(_json_document(card, data, threshold, results, failures))
    else:
        contents = (
            f"{format_count(len(data.images), 'image')}, "
            f"{format_count(_object_count(results), 'object')}"
        )
        print(f"{card.name} on {data.source}: {contents}\n")
        print(*_report(results, threshold), sep="\n")
        for target, failure in failures:
            print(f"failed: {_title(target)}: {failure}")
    if plot is not None:
        _plot(pyplot, results, plot)


def _no_backend_error(card: ModelCard, chosen_backends: list[str] | None) -> BackendUnavailable:
    backends = [name for variant in card.variants for name in variant.backends]
    supported = ", ".join(dict.fromkeys(backends))
    subject = f"none of {', '.join(chosen_backends)}" if chosen_backends else "no installed backend"
    message = f"{subject} runs {card.name}, which is for {supported}; see: edgesdk doctor"
    return BackendUnavailable(message, reason="package")


def _object_count(results: list[tuple[EvalTarget, ModelAccuracy]]) -> int:
    """Returns the number of labelled objects, which is the same in all *results*."""
    _, accuracy = results[0]
    return sum(class_result.objects for class_result in accuracy.classes)


def _json_document(
    card: ModelCard,
    dataset: Dataset,
    score: float,
    results: list[tuple[EvalTarget, ModelAccuracy]],
    failures: list[tuple[EvalTarget, EdgeError]],
) -> dict[str, Any]:
    return {
        "schema": 1,
        "command": "models eval",
        "name": card.name,
        "dataset": {
            "path": str(dataset.source),
            "format": dataset.format,
            "images": len(dataset.images),
            "objects": _object_count(results),
        },
        "score": score,
        "results": [_target_fields(target) | asdict(accuracy) for target, accuracy in results],
        "failures": [_target_fields(target) | {"error": str(error)} for target, error in failures],
    }


def _target_fields(target: EvalTarget) -> dict[str, Any]:
    return {"file": target.variant.file, "backend": target.backend.name, "device": target.device}


def _title(target: EvalTarget) -> str:
    return f"{target.variant.file} with {target.backend.name} on {target.device}"


def _report(results: list[tuple[EvalTarget, ModelAccuracy]], score: float) -> list[str]:
    """Returns a table of the classes with columns for each target, then one of the targets."""
    recall_title = f"recall@{score:g}"
    # With several targets, a tag such as " [2]" links a target's columns to its row.
    tags = [f" [{n}]" if len(results) > 1 else "" for n in range(1, len(results) + 1)]

    header = ["class", "objects"]
    for tag in tags:
        header += [f"AP{tag}", f"AP50{tag}", f"{recall_title}{tag}"]
    by_class = [header]
    for class_results in zip(*(accuracy.classes for _, accuracy in results), strict=True):
        first = class_results[0]
        if first.known:
            row = ["".join(filter(str.isprintable, first.name)), str(first.objects)]
            for result in class_results:
                row += [f"{figure:.3f}" for figure in (result.ap, result.ap50, result.recall)]
            by_class.append(row)

    by_target = [["variant and device", "precision", "mAP", "mAP50", recall_title, "ms/image"]]
    for tag, (target, accuracy) in zip(tags, results, strict=True):
        means = [f"{figure:.3f}" for figure in (accuracy.map, accuracy.map50, accuracy.recall)]
        title = f"{tag} {_title(target)}".strip()
        by_target.append([title, accuracy.precision, *means, f"{accuracy.milliseconds:.1f}"])

    lines = [*_align_columns(by_class), "", *_align_columns(by_target)]
    _, accuracy = results[0]
    if unknown := [result.name for result in accuracy.classes if not result.known]:
        examples = ", ".join(map(repr, unknown[:_LISTED_CLASSES]))
        if len(unknown) > _LISTED_CLASSES:
            examples += " ..."
        lines.append(
            f"\nThe model lacks {len(unknown)} of the {len(accuracy.classes)} classes, which count "
            f"as 0: {examples}\nmAP of the others: {accuracy.map_known:.3f}"
        )
    return lines


def _align_columns(rows: list[list[str]]) -> list[str]:
    first_width, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return [
        "  ".join([row[0].ljust(first_width), *map(str.rjust, row[1:], widths)]) for row in rows
    ]


def _prepare_plot(file: Path) -> Any:
    """Returns pyplot. Raises UsageError before the evaluation if the plot cannot be made."""
    from edgesdk.cli.plan_output import load_pyplot

    if file.suffix.lower() not in (".png", ".svg", ".pdf"):
        raise UsageError(f"--plot {file}: expected a file name that ends in .png, .svg or .pdf")
    return load_pyplot()


def _plot(pyplot: Any, results: list[tuple[EvalTarget, ModelAccuracy]], file: Path) -> None:
    """Draws a panel for each target: the most frequent classes, and the mean of all."""
    import numpy as np

    from edgesdk.cli.plan_output import save_figure

    recall = np.linspace(0, 1, 101)
    with pyplot.rc_context({"text.parse_math": False}):  # class names are the user's text
        size = 6 * len(results), 5
        figure, panels = pyplot.subplots(1, len(results), figsize=size, squeeze=False)
        for panel, (target, accuracy) in zip(panels[0], results, strict=True):
            known_classes = [result for result in accuracy.classes if result.known]
            for result in known_classes[:_PLOTTED_CLASSES]:
                label = f"{result.name} {result.ap50:.2f}"
                panel.plot(recall, result.curve, linewidth=1, label=label)

            curves = [result.curve for result in accuracy.classes]
            mean = np.mean(curves or [[0.0] * len(recall)], axis=0)
            panel.plot(recall, mean, "k", linewidth=2.5, label=f"all classes {accuracy.map50:.2f}")
            panel.set(xlabel="recall", ylabel="precision at IoU 0.5", xlim=(0, 1), ylim=(0, 1.02))
            panel.set_title(_title(target), fontsize="medium")
            panel.legend(title="AP50", fontsize="small")
        save_figure(figure, file.parent, file.name)
