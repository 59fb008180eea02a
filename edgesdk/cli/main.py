"""The ``edgesdk`` command: dispatches to a subcommand and reports errors uniformly.

Subcommands are imported on demand, so ``edgesdk --help`` loads neither OpenCV nor an inference
runtime. Every expected failure is an EdgeError. It is printed as one line on standard error, sets
the exit code and, with ``--json``, adds an error document on standard output. Tracebacks are shown
only if ``EDGESDK_DEBUG`` is set.
"""

from __future__ import annotations

import contextlib
import errno
import importlib
import os
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

import edgesdk
from edgesdk.cli.interrupts import clear_shared_memory, interrupts
from edgesdk.errors import ConfigError, EdgeError, UsageError
from edgesdk.node.host.status import follow_lifeline
from edgesdk.support.log import log_to_stderr
from edgesdk.support.redaction import redact

COMMANDS = {
    "demo": ("demo:demo", "Show load balancing on four nodes with emulated devices."),
    "doctor": ("doctor:app", "Check this machine, a camera or a cluster."),
    "serve": ("serve:serve", "Run a detector pool for Frigate and other NVRs."),
    "join": ("serve:join", "Add this machine to a site, or to a detector pool."),
    "invite": ("serve:invite", "Print a token that lets another machine join this one."),
    "top": ("top:app", "Show the live status of a cluster or a pool."),
    "run": ("run:run", "Run applications on cameras, video files or recordings."),
    "tour": ("tour:tour", "Count people on two nodes, with the web UI and a failover."),
    "sample": ("sample:sample", "Download a sample video, and print its path."),
    "init": ("init:init", "Find cameras and write a configuration that watches them."),
    "agent": ("agent:agent", "Run a node from a configuration file."),
    "account": ("account:account", "Let someone sign in to a node's web UI."),
    "totals": ("totals:totals", "Show or reset the totals of a node's counters."),
    "notify": ("notify:notify", "Send a test notification."),
    "deploy": ("deploy:deploy", "Deploy an application to a cluster's cameras, or roll it back."),
    "undeploy": ("deploy:undeploy", "Remove a deployed application."),
    "apps": ("deploy:apps", "Show each application's version and state on each node."),
    "cameras": ("cameras:cameras", "List and select the cameras of a cluster."),
    "graph": ("graph:graph", "Show the operator graph of applications."),
    "counts": ("counts:counts", "Show the counts of lines and zones, by period."),
    "survey": ("survey:survey", "Count video files at the times when they were filmed."),
    "search": ("search:search", "Find recorded events by describing them."),
    "query": ("history:query", "Query stored results with SQL."),
    "why": ("history:why", "Find the operator that missed an object in a frame."),
    "export": ("export:export", "Save a camera's recording as an MP4 clip."),
    "forget": ("forget:forget", "Delete a camera's recordings in a time range."),
    "models": ("models:app", "List, download, add, verify and evaluate models."),
    "bench": ("bench:bench", "Benchmark models on this machine's devices."),
    "ladder": ("ladder:ladder", "Measure accuracy and cost of cheaper detector settings."),
    "cluster": ("cluster:app", "Create a cluster, add and remove nodes, show status."),
    "sim": ("sim:sim", "Simulate a cluster in virtual time."),
    "profile": ("profile:profile", "Measure the resource usage of applications."),
    "plan": ("plan:plan", "Assign streams to machines at the lowest cost."),
    "manage": ("manage:manage", "Apply a plan: start machines, migrate and scale."),
    "portal": ("portal:portal", "Serve a website for running jobs on many cameras."),
}
"""Each command's ``module:attribute`` in this package, and its one-line summary."""

GROUPS = {
    "Set up a site": ("init", "agent", "invite", "join", "account", "doctor", "top"),
    "Counts and recordings": (
        "counts",
        "survey",
        "totals",
        "search",
        "export",
        "forget",
        "query",
        "why",
    ),
    "Try it": ("tour", "demo", "sample"),
    "Applications": ("run", "graph", "notify", "deploy", "undeploy", "apps", "cameras"),
    "Models": ("models", "bench", "ladder"),
    "Detector pool": ("serve",),
    "Cluster": ("cluster", "sim"),
    "Fleets": ("profile", "plan", "manage", "portal"),
}
"""The headings under which ``edgesdk --help`` lists the commands."""

# The extra that installs each optional package.
_EXTRAS = {
    "cryptography": "cluster",
    "ifaddr": "cluster",
    "zeroconf": "cluster",
    "starlette": "web",
    "uvicorn": "web",
    "zmq": "serve",
}

# These commands normally end on a signal, so the handlers are installed before anything else.
_RUN_UNTIL_STOPPED = ("tour", "demo", "run", "agent", "serve", "join", "manage", "portal")

# Plainer wording for the validation messages that typer takes from pydantic.
_PLAIN_WORDING = {
    "Input should": "it should",
    "greater than or equal to": "at least",
    "less than or equal to": "at most",
    "a valid integer": "a whole number",
    "a valid number": "a number",
}


class _GroupedCommands(TyperGroup):
    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, COMMANDS))
        formatter.write("\nCommands:")
        for heading, names in GROUPS.items():
            formatter.write(f"\n {heading}\n")
            for name in names:
                formatter.write(f"  {name:{width}}  {COMMANDS[name][1]}\n")


def _version(requested: bool) -> None:
    if requested:
        typer.echo(f"edgesdk {edgesdk.__version__}")
        raise typer.Exit


def _root(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Show the version.")
    ] = False,
) -> None:
    """Distributed video analytics for a LAN.

    Run "edgesdk COMMAND --help" for a command's options and examples.
    """


def command_line(called: Collection[str]) -> Any:
    """Builds the click command. Subcommands not in *called* are stubs with a summary only."""
    app = typer.Typer(
        name="edgesdk",
        cls=_GroupedCommands,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(_root)
    for name, (_, summary) in COMMANDS.items():
        app.command(name, help=summary)(_not_called)
    group: Any = typer.main.get_command(app)
    for name in COMMANDS.keys() & called:
        group.commands[name] = typer.main.get_command(subcommand(name))
        group.commands[name].name = name
        _hide_argument_types(group.commands[name])
    return group


def _hide_argument_types(command: Any) -> None:
    """Omits the Python type, such as ``<list[str]>``, that typer prints after an argument."""
    for parameter in command.params:
        if parameter.param_type_name == "argument":
            parameter.display_type_rich = lambda ctx: None
    for child in getattr(command, "commands", {}).values():
        _hide_argument_types(child)


def subcommand(name: str) -> typer.Typer:
    """Imports the subcommand *name*, which is a function or a Typer app."""
    module, _, attribute = COMMANDS[name][0].partition(":")
    target = getattr(importlib.import_module(f"edgesdk.cli.{module}"), attribute)
    if isinstance(target, typer.Typer):
        return target
    app = typer.Typer(add_completion=False, rich_markup_mode=None)
    app.command()(target)
    return app


def _not_called() -> None:
    raise AssertionError("a stub command was called")


def main() -> None:
    """Runs the console script; never returns."""
    arguments = sys.argv[1:]
    if any("://" in argument for argument in arguments):
        from edgesdk.node.host.title import conceal_arguments

        conceal_arguments()
    if arguments and arguments[0] in _RUN_UNTIL_STOPPED:
        with interrupts:
            has_config = any(argument.startswith("--config") for argument in arguments)
            if arguments[0] == "agent" or (arguments[0] == "join" and has_config):
                interrupts.heed_hangups()
            follow_lifeline()
            code = _end(arguments)
        if interrupts.left_behind:
            clear_shared_memory()
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        # Skip interpreter shutdown: a runtime or operator that hangs in its own thread could block
        # the exit, or crash while the interpreter is finalised.
        os._exit(code)
    sys.exit(_end(arguments))


def _end(arguments: list[str]) -> int:
    """Runs the command line and returns its exit code."""
    code = 1
    log_to_stderr(verbose=False)

    try:
        result = _run_command(arguments)
        code = result if isinstance(result, int) else 0
        sys.stdout.flush()
    except KeyboardInterrupt:
        code = 130
    except BrokenPipeError:
        _discard_output()
    except SystemExit as system_exit:
        code = system_exit.code if isinstance(system_exit.code, int) else 1
    except Exception as error:
        code = _report(error, arguments)

    try:
        sys.stdout.flush()
    except OSError:
        _discard_output()
    return code


def _run_command(arguments: list[str]) -> object:
    match arguments:
        case ["agent", "--config", file]:
            # A service's command needs no parser, which would load pydantic for good.
            from edgesdk.cli.agent import agent

            agent(Path(file))
            return None

    completion_words = os.environ.get("COMP_WORDS", "") + os.environ.get("_TYPER_COMPLETE_ARGS", "")
    command_name = next((argument for argument in arguments if not argument.startswith("-")), "")
    command = command_line({command_name, *completion_words.split()})
    return command(args=arguments, prog_name="edgesdk", standalone_mode=False)


def _discard_output() -> None:
    """Discards further output, after standard output was closed or its disk is full.

    Otherwise the interpreter would report the error again at exit.
    """
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _report(error: Exception, arguments: list[str]) -> int:
    """Prints *error* and returns its exit code."""
    from edgesdk.support.records import error_document, print_line

    if os.environ.get("EDGESDK_DEBUG"):
        import traceback

        traceback.print_exception(error)
    if type(error).__name__ == "NoArgsIsHelpError":
        print(str(error), file=sys.stderr)
        return 2
    edge_error = _as_edge_error(error, arguments)
    document = error_document(edge_error)
    message = document.error.message
    # A ConfigError has one line per problem; any other message is folded into one line.
    lines = message.splitlines() if isinstance(edge_error, ConfigError) else [message]
    for line in lines:
        print("error:", " ".join(line.split()), file=sys.stderr)
    if "--json" in arguments:
        with contextlib.suppress(OSError):
            print_line(document)
    return document.error.exit_code


def _as_edge_error(error: Exception, arguments: list[str]) -> EdgeError:
    if isinstance(error, EdgeError):
        return error
    # Typer vendors click, so click's exceptions cannot be recognised by class.
    if callable(getattr(error, "format_message", None)):
        return UsageError(_usage_message(error, arguments))
    if isinstance(error, ModuleNotFoundError) and error.name in _EXTRAS:
        extra = _EXTRAS[error.name]
        return UsageError(f"this needs {error.name}: install edgesdk with its extra [{extra}]")
    if isinstance(error, OSError):
        if error.errno in (errno.EROFS, errno.EACCES, errno.ENOSPC) and error.filename:
            return EdgeError(
                f"{error.filename}: {str(error.strerror).lower()}; make it writable, or set "
                "XDG_STATE_HOME and XDG_CACHE_HOME to writable directories"
            )
        return EdgeError(str(error))
    return EdgeError(
        f"{type(error).__name__}: {error} (this is a bug in edgesdk; set EDGESDK_DEBUG=1 for a "
        "traceback)"
    )


def _usage_message(error: Any, arguments: list[str]) -> str:
    """Formats a usage error with the invalid value, the valid choices or a pointer to --help."""
    context: Any = getattr(error, "ctx", None)
    message = str(error.format_message())
    if message.startswith("No such command"):
        is_subgroup = context is not None and context.parent is not None  # as in "models shw"
        valid_commands = context.command.list_commands(context) if is_subgroup else COMMANDS
        return f"{message} Available commands: {', '.join(valid_commands)}."

    for option in getattr(getattr(error, "param", None), "opts", ()):
        for argument, next_argument in zip(arguments, [*arguments[1:], ""], strict=True):
            if argument == option or argument.startswith(f"{option}="):
                value = redact(next_argument if argument == option else argument[len(option) + 1 :])
                reason = str(error.message).partition(", unable")[0]
                for wording, plain_wording in _PLAIN_WORDING.items():
                    reason = reason.replace(wording, plain_wording)
                return f"{option} is {value!r}; {reason}"

    command = context.command_path if context else f"edgesdk {arguments[0]}"
    return f"{message.removesuffix('.')}; see {command} --help"


if __name__ == "__main__":
    main()
