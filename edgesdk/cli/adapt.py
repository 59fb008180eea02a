"""``edgesdk models adapt``: calibrates a detector's scores for one camera."""

from __future__ import annotations

import os
from contextlib import closing
from typing import Annotated, Literal

import msgspec
import typer

from edgesdk.cli.options import ConfigFile, HistoryFolder, Json, Until
from edgesdk.errors import UsageError
from edgesdk.records import print_line

__all__ = ["adapt"]


class AdaptDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``models adapt --json``.

    head: the digest of the score head now in use.
    before, after: average precision on *pictures* held-out frames that contain *things* objects.
    """

    schema: Literal[1] = 1
    command: Literal["models adapt"] = "models adapt"
    camera: str
    model: str
    teacher: str | None = None
    outcome: Literal["accepted", "trial", "refused", "undone"]
    head: str | None
    before: float | None = None
    after: float | None = None
    pictures: int = 0
    things: int = 0
    file: str


def adapt(
    name: Annotated[
        str, typer.Argument(metavar="MODEL", help="The model, as the application names it.")
    ],
    camera: Annotated[
        str, typer.Option("--camera", metavar="NAME", help="A camera with recordings, or NAME=URI.")
    ],
    since: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="TIME",
            help="Use recordings since this time, such as 7d or a date and time.",
        ),
    ] = "7d",
    until: Until = None,
    pictures: Annotated[
        int, typer.Option("--pictures", metavar="N", help="Maximum number of training frames.")
    ] = 300,
    teacher: Annotated[
        str | None,
        typer.Option(
            "--teacher",
            metavar="MODEL",
            help='A more accurate model that labels the frames, or "none" to train on '
            "annotations only. Default: chosen automatically.",
        ),
    ] = None,
    undo: Annotated[bool, typer.Option("--undo", help="Revert the latest adaptation.")] = False,
    history: HistoryFolder = None,
    config: ConfigFile = None,
    as_json: Json = False,
) -> None:
    """Calibrate a detector's scores for one camera.

    Trains on annotations from the node's web UI and on the labels of a more accurate model. Runs at
    low CPU priority.

    \b
    Example:
      edgesdk models adapt yolox-nano --camera yard --from 7d
    """
    from edgesdk.cli.display import progress_display
    from edgesdk.cli.run import run_settings
    from edgesdk.history.adaptation import film_pictures, learn, recorded_pictures, teacher_of
    from edgesdk.history.archive import Archive
    from edgesdk.history.node_history import history_root
    from edgesdk.history.spans import parse_span
    from edgesdk.models import ModelRegistry
    from edgesdk.runtime.model_manager import open_sessions
    from edgesdk.runtime.node_spec import cache_directory, state_directory
    from edgesdk.runtime.score_heads import AdaptedModel, check_heads, read_heads, write_heads

    if pictures < 10:
        raise UsageError(f"--pictures is {pictures}; expected 10 or more")
    settings = run_settings(config)
    state, registry = state_directory(settings.node), ModelRegistry(cache_directory(settings.node))
    check_heads(state)
    card = registry.resolve(name)
    camera, film, uri = camera.partition("=")
    known = read_heads(state, camera).get(card.digest, AdaptedModel(name=card.name))
    if undo:
        if known.trial is None and known.head is None:
            raise UsageError(f"{card.name} is not adapted to {camera}, so there is nothing to undo")
        done, master = None, None
    else:
        os.nice(10)  # Live cameras have priority. Threads started later inherit this.
        if film:
            chosen = film_pictures(uri, pictures)
        else:
            archive = Archive(history_root(settings, history))
            chosen = recorded_pictures(archive, camera, *parse_span(since, until), pictures)
        master = teacher_of(card, registry) if teacher is None else None
        if teacher not in (None, "none"):
            master = registry.resolve(teacher)
        with (
            closing(open_sessions(registry, settings.node)) as loader,
            progress_display(as_json) as tell,
        ):
            words = f"processing {camera}" + (f", with {master.name}" if master else "")
            done = learn(
                known, card, master, loader, chosen, lambda n: tell(words, min(1, n / pictures))
            )
    model, judged = (known.undo(), None) if done is None else (done.model, done.judgement)
    document = AdaptDocument(
        camera=camera,
        model=card.name,
        teacher=None if master is None else master.name,
        outcome="undone" if done is None else done.outcome,
        head=None if model.head is None else model.head.digest,
        before=None if judged is None else round(judged.before, 4),
        after=None if judged is None else round(judged.after, 4),
        pictures=0 if judged is None else judged.pictures,
        things=0 if judged is None else judged.things,
        file=str(write_heads(state, camera, card.digest, model)),
    )
    if as_json:
        print_line(document)
        return
    if judged is not None:
        print(
            f"{camera}: average precision {judged.after:.2f} (was {judged.before:.2f}) on "
            f"{judged.pictures} held-out frames with {judged.things} objects"
        )
    print(_WORDS[document.outcome])


_WORDS = {
    "accepted": "the new scores are now in use; revert with --undo",
    "trial": "the new scores are on trial on 10% of the frames until the result is conclusive",
    "refused": "the new scores are no better and were discarded",
    "undone": "the latest adaptation was reverted",
}
