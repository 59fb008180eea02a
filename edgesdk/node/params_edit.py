"""Applies the web UI's edit of an application's parameters to each version of the node's file."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.config import parse_config
from edgesdk.config.editing import edit_config, edited_content, replace_config
from edgesdk.config.watch_settings import check_only_params_differ, write_params
from edgesdk.errors import ConfigError, EdgeError
from edgesdk.node.config_source import content_of

if TYPE_CHECKING:
    from edgesdk.runtime.management.inputs import FileVersion, Inputs
    from edgesdk.runtime.management.reconfigurer import Reconfigurer

log = logging.getLogger("edgesdk.node.watch_editor")

# What precedes an error of an application: "FILE:LINE: KEY: FILE:LINE: operator(arguments): ".
_LOCATION = re.compile(r"^.*:\d+: (apps\.\S+: |\w+(\(.*?\))?: )?", re.MULTILINE)


@dataclass(frozen=True)
class ParamsEdit:
    """Changes those parameters of *app* that differ between *before* and *after*."""

    app: str
    before: Mapping[str, Any]
    after: Mapping[str, Any]

    @property
    def keys(self) -> list[str]:
        keys = {**self.before, **self.after}
        return [key for key in keys if self.before.get(key) != self.after.get(key)]

    def applied_to(self, inputs: Inputs) -> Inputs:
        """Returns *inputs* with the edit in their version of the file. Raises ConfigError."""
        file, original = _file_of(inputs.file)
        content = edited_content(file, original, *self._steps(inputs.file), ("apps", self.app))
        text = content.decode("utf-8-sig")
        config = parse_config(text, file=str(file), directory=file.parent, warns=False)
        return replace(inputs, file=inputs.file._replace(config=config, content=content))

    @contextmanager
    def written(self, reconfigurer: Reconfigurer, account: str) -> Iterator[None]:
        """Writes the edit to the file on disk, and takes it out again if the block raises.

        Enter it between the attempts of *reconfigurer*. Raises EdgeError.
        """
        latest = reconfigurer.latest().file
        file, _ = _file_of(latest)
        if self._values_in(latest) != self._values_in(reconfigurer.applied.file):
            raise EdgeError(f"a change of {file} awaits an accelerator's build; save after that")
        try:
            edit_config(file, *self._steps(latest), ("apps", self.app))
        except ConfigError as error:
            raise EdgeError(str(error)) from None

        try:
            yield
        except BaseException as error:
            reconfigurer.between_attempts(partial(self._undo, reconfigurer))
            if not isinstance(error, EdgeError):
                raise
            log.warning("the edit of %s was undone, because it cannot run: %s", account, error)
            causes = dict.fromkeys(_LOCATION.sub("", str(error)).splitlines())
            raise EdgeError(f"{'; '.join(causes)} ({file.name} was restored)") from None

    def _undo(self, reconfigurer: Reconfigurer) -> None:
        with suppress(ConfigError):
            without_edit = reconfigurer.latest()
            file, content = _file_of(without_edit.file)
            # An attempt is long enough for the owner to change the file.
            if content_of(file) == self.applied_to(without_edit).file.content:
                replace_config(file, content)

    def _values_in(self, version: FileVersion) -> object:
        """Returns what *version* has for the edited keys, to find a conflicting change."""
        entry = version.config.apps.get(self.app)
        return entry and (entry.app, [(entry.params or {}).get(key) for key in self.keys])

    def _steps(self, version: FileVersion) -> tuple[Callable[[Any], None], Callable[[str], None]]:
        """Returns the change to the document of *version*, and the check of its result."""
        entry = version.config.apps.get(self.app)
        params = dict(self.before if entry is None else entry.params or {})
        for key in self.keys:
            if key in self.after:
                params[key] = self.after[key]
            else:
                params.pop(key, None)

        _, original = _file_of(version)
        check = partial(check_only_params_differ, original.decode("utf-8-sig"))
        return (
            partial(write_params, app=self.app, params=params),
            partial(check, app=self.app, params=params),
        )


def _file_of(version: FileVersion) -> tuple[Path, bytes]:
    if not isinstance(version.origin, Path) or version.content is None:
        raise ConfigError("this node no longer runs from a configuration file")
    return version.origin, version.content
