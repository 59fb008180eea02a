"""Implements ``edgesdk models adapt``: teaches a model the scene of a camera."""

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
    """Describes what ``models adapt --json`` prints. *head*: the one that counts from now on.
    before, after: average precision on *pictures* that the new head had not seen, with *things* in
    them."""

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
    name: Annotated[str, typer.Argument(metavar="MODEL", help="As the application names it.")],
    camera: Annotated[
        str, typer.Option("--camera", metavar="NAME", help="A recorded camera, or NAME=URI.")
    ],
    since: Annotated[
        str, typer.Option("--from", metavar="TIME", help='Since when: "7d", or a date and time.')
    ] = "7d",
    until: Until = None,
    pictures: Annotated[
        int, typer.Option("--pictures", metavar="N", help="Pictures to learn from at most.")
    ] = 300,
    teacher: Annotated[
        str | None,
        typer.Option(
            "--teacher", metavar="MODEL", help='The better model; "none": verdicts alone.'
        ),
    ] = None,
    undo: Annotated[bool, typer.Option("--undo", help="Forget what was learnt last.")] = False,
    history: HistoryFolder = None,
    config: ConfigFile = None,
    as_json: Json = False,
) -> None:
    """Adapt a detector to a camera, in idle time.

    It learns from people's verdicts on the node's page, and from a better model.
    """
    from edgesdk.cli.display import progress_display
    from edgesdk.cli.past import parse_span
    from edgesdk.cli.run import run_settings
    from edgesdk.history.adaptation import film_pictures, learn, recorded_pictures, teacher_of
    from edgesdk.history.archive import Archive
    from edgesdk.history.node_history import history_root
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
            raise UsageError(f"{card.name} was not adapted to {camera}: there is nothing to undo")
        done, master = None, None
    else:
        os.nice(10)  # live cameras come first; threads that come later inherit it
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
            words = f"looking at {camera}" + (f", with {master.name}" if master else "")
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
            f"{camera}: average precision {judged.after:.2f}, {judged.before:.2f} before, on "
            f"{judged.pictures} pictures that the new scores had not seen, with {judged.things} "
            "things"
        )
    print(_WORDS[document.outcome])


_WORDS = {
    "accepted": "they count from now on; to go back: --undo",
    "trial": "they serve a tenth of the frames, until it is clear if they are better",
    "refused": "they are no better, and are gone",
    "undone": "what was learnt last is gone",
}
