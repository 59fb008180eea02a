"""Runs the ``edgesdk`` command: finds the subcommand, and reports its errors in one way.

Subcommands are imported when they are called, so that ``edgesdk --help`` loads neither OpenCV nor
a runtime. Whatever goes wrong on purpose is an EdgeError: one line on standard error, its exit
code, and with ``--json`` an error document on standard output. Nobody sees a traceback, unless
``EDGESDK_DEBUG`` is set.
"""

from __future__ import annotations

import contextlib
import errno
import importlib
import os
import sys
from collections.abc import Collection
from typing import Annotated, Any

import typer

from edgesdk import __version__
from edgesdk.cli.interrupts import clear_shared_memory, interrupts
from edgesdk.errors import ConfigError, EdgeError, UsageError
from edgesdk.log import log_to_stderr
from edgesdk.redaction import redact

COMMANDS = {
    "demo": ("demo:demo", "Watch four cameras share the work of a spike."),
    "run": ("run:run", "Run applications on cameras."),
    "serve": ("serve:serve", "Detect for Frigate and others, with all boxes."),
    "join": ("serve:join", "Join the pool of another machine."),
    "top": ("top:app", "Show live what the boxes do, and what is missing."),
    "invite": ("serve:invite", "Print a token with which a box joins."),
    "agent": ("agent:agent", "Run a node from a configuration file."),
    "query": ("history:query", "Answer a question about stored results, in SQL."),
    "why": ("history:why", "Say which operator lost a thing in a picture."),
    "forget": ("forget:forget", "Delete a camera's recordings of a time span."),
    "ladder": ("ladder:ladder", "Measure what less exact ways to detect save."),
    "models": ("models:app", "List, pull, add, show and verify models."),
    "graph": ("graph:graph", "Show an application's graph, and what is shared."),
    "cluster": ("cluster:app", "Make a cluster, add and remove nodes, watch it."),
    "plan": ("plan:plan", "Plan which machine runs which stream, cheaply."),
    "manage": ("manage:manage", "Carry out a plan: start machines, migrate, scale."),
    "portal": ("portal:portal", "Serve a website: cameras on a map, jobs, results."),
    "profile": ("profile:profile", "Measure what applications need."),
    "doctor": ("doctor:app", "Check what works on this machine."),
    "sim": ("sim:sim", "Simulate a cluster of cameras."),
    "bench": ("bench:bench", "Measure models on this machine's devices."),
}

# A signal is their normal end: from the first moment it only asks them to stop.
_RUN_UNTIL_STOPPED = ("demo", "run", "agent", "serve", "join", "manage", "portal")

# What pydantic, through typer, says of a wrong value.
_PLAINLY = {
    "Input should": "it should",
    "greater than or equal to": "at least",
    "less than or equal to": "at most",
    "a valid integer": "a whole number",
    "a valid number": "a number",
}


def _version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"edgesdk {__version__}")
        raise typer.Exit


def _root(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Show the version.")
    ] = False,
) -> None:
    """The cameras of a LAN as one compute cluster."""


def command_line(called: Collection[str]) -> Any:
    """Builds the click command; of subcommands not in *called* it has the help line only."""
    app = typer.Typer(
        name="edgesdk",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(_root)
    for name, (_, words) in COMMANDS.items():
        app.command(name, help=words)(_not_called)
    group: Any = typer.main.get_command(app)
    for name in COMMANDS.keys() & called:
        group.commands[name] = typer.main.get_command(subcommand(name))
        group.commands[name].name = name
    return group


def subcommand(name: str) -> typer.Typer:
    """Imports the subcommand *name*: a function, or an app of several."""
    module, _, attribute = COMMANDS[name][0].partition(":")
    found = getattr(importlib.import_module(f"edgesdk.cli.{module}"), attribute)
    if isinstance(found, typer.Typer):
        return found
    app = typer.Typer(add_completion=False, rich_markup_mode=None)
    app.command()(found)
    return app


def _not_called() -> None:
    raise AssertionError("a command that the line does not name was called")


def main() -> None:
    """Runs the console script; never returns."""
    words = sys.argv[1:]
    if any("://" in word for word in words):
        from edgesdk.cli.title import conceal_arguments

        conceal_arguments()
    if words and words[0] in _RUN_UNTIL_STOPPED:
        with interrupts:
            if words[0] == "agent":
                interrupts.heed_hangups()
            code = _end(words)
        if interrupts.left_behind:
            clear_shared_memory()
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        # Everything is written. A runtime or an operator that hangs in a thread of its own must
        # not keep the process, nor crash it while the interpreter is taken down under it.
        os._exit(code)
    sys.exit(_end(words))


def _end(words: list[str]) -> int:
    """Runs the line and returns its exit code."""
    completing = os.environ.get("COMP_WORDS", "") + os.environ.get("_TYPER_COMPLETE_ARGS", "")
    code = 1
    log_to_stderr(verbose=False)
    try:
        first = next((word for word in words if not word.startswith("-")), "")
        answer = command_line({first, *completing.split()})(
            args=words, prog_name="edgesdk", standalone_mode=False
        )
        code = answer if isinstance(answer, int) else 0
        sys.stdout.flush()
    except KeyboardInterrupt:
        code = 130
    except BrokenPipeError:
        _print_no_more()
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else 1
    except Exception as error:
        code = _report(error, words)
    try:
        sys.stdout.flush()
    except OSError:
        _print_no_more()
    return code


def _print_no_more() -> None:
    """Discards further output after standard output was closed or its disk is full; the interpreter
    would report it again at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _report(error: Exception, words: list[str]) -> int:
    """Says what went wrong, one mistake a line; returns the exit code."""
    from edgesdk.records import error_document, print_line

    if os.environ.get("EDGESDK_DEBUG"):
        import traceback

        traceback.print_exception(error)
    if type(error).__name__ == "NoArgsIsHelpError":
        print(str(error), file=sys.stderr)
        return 2
    known = _as_edge_error(error, words)
    document = error_document(known)
    message = document.error.message
    # A configuration tells all of its mistakes, one a line; any other message is one line.
    lines = message.splitlines() if isinstance(known, ConfigError) else [message]
    for line in lines:
        print("error:", " ".join(line.split()), file=sys.stderr)
    if "--json" in words:
        with contextlib.suppress(OSError):
            print_line(document)
    return document.error.exit_code


def _as_edge_error(error: Exception, words: list[str]) -> EdgeError:
    if isinstance(error, EdgeError):
        return error
    # click's own exceptions: typer brings a click of its own, so their classes have two homes.
    if callable(getattr(error, "format_message", None)):
        return UsageError(_misuse(error, words))
    if isinstance(error, OSError):
        if error.errno in (errno.EROFS, errno.EACCES, errno.ENOSPC) and error.filename:
            return EdgeError(
                f"{error.filename}: {str(error.strerror).lower()}; make it writable, or set "
                "XDG_STATE_HOME and XDG_CACHE_HOME to folders that are"
            )
        return EdgeError(str(error))
    return EdgeError(
        f"{type(error).__name__}: {error} (a bug in edgesdk: EDGESDK_DEBUG=1 shows where)"
    )


def _misuse(error: Any, words: list[str]) -> str:
    """Says what was typed wrong: which value, what there is instead, or where to read more."""
    context: Any = getattr(error, "ctx", None)
    said = str(error.format_message())
    if said.startswith("No such command"):
        within = context is not None and context.parent is not None  # as in "models shw"
        there = context.command.list_commands(context) if within else COMMANDS
        return f"{said} There are: {', '.join(there)}."
    for option in getattr(getattr(error, "param", None), "opts", ()):
        for word, after in zip(words, [*words[1:], ""], strict=True):
            if word == option or word.startswith(f"{option}="):
                value = redact(after if word == option else word[len(option) + 1 :])
                reason = str(error.message).partition(", unable")[0]
                for said, plainly in _PLAINLY.items():
                    reason = reason.replace(said, plainly)
                return f"{option} is {value!r}; {reason}"
    command = context.command_path if context else f"edgesdk {words[0]}"
    return f"{said.removesuffix('.')}; see {command} --help"


if __name__ == "__main__":
    main()
