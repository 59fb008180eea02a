"""Every command is listed in a group, and has an example that its own parser accepts."""

import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest

from edgesdk.cli.main import COMMANDS, GROUPS, command_line

ROOT = command_line(COMMANDS)


def commands(group: Any, *path: str) -> Iterator[tuple[str, ...]]:
    for name, command in getattr(group, "commands", {}).items():
        yield (*path, name)
        yield from commands(command, *path, name)


def help_of(capsys: pytest.CaptureFixture[str], *path: str) -> str:
    ROOT(args=[*path, "--help"], prog_name="edgesdk", standalone_mode=False)
    return capsys.readouterr().out


def test_each_command_is_listed_once_under_its_heading(capsys: pytest.CaptureFixture[str]) -> None:
    listing = help_of(capsys).partition("\nCommands:")[2]
    assert sorted(re.findall(r"^  (\w+)", listing, re.MULTILINE)) == sorted(COMMANDS)
    for heading, names in GROUPS.items():
        assert f"\n {heading}\n  {names[0]} " in listing


@pytest.mark.parametrize("path", list(commands(ROOT)), ids=" ".join)
def test_the_examples_parse_as_printed(
    path: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    text = help_of(capsys, *path)
    assert not re.search(r"<(str|int|float|path|list)", text, re.IGNORECASE)
    examples = text.partition("  Example:\n")[2].partition("\n\n")[0].splitlines()
    assert examples
    for example in examples:
        program, *words = shlex.split(example)
        assert program == "edgesdk"
        assert tuple(words[: len(path)]) == path
        command = ROOT
        while hasattr(command, "commands"):
            command = command.commands[words.pop(0)]
        command.make_context(example, words)  # raises for an unknown option or a missing value


def test_the_help_begins_with_the_commands_of_a_new_site(capsys):
    listing = help_of(capsys).partition("\nCommands:")[2]
    assert re.findall(r"^  (\w+)", listing, re.MULTILINE)[:4] == ["init", "agent", "invite", "join"]
