"""Deploys programs to machines before their streams are assigned."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from edgesdk.errors import PeerError
from edgesdk.fleet.providers.interface import Ask
from edgesdk.runtime.programs import PackedProgram, pack_program, upload_program


class ProgramSender:
    """Deploys programs to machines. Not thread-safe.

    *report* receives warnings, such as for a machine that does not accept programs.
    """

    def __init__(self, ask: Ask, report: Callable[[str], None] = lambda message: None) -> None:
        self._ask, self._report = ask, report
        self._packed: dict[str, PackedProgram | None] = {}
        self._refused: set[tuple[str, int]] = set()

    def pack(self, apps: Iterable[str]) -> None:
        """Packs those of *apps* that are not packed yet, and reports the files that are left out.
        Raises ProgramError."""
        for app in apps:
            if app not in self._packed:
                self._packed[app] = packed = pack_program(app)
                for path, reason in packed.left_out.items() if packed else ():
                    self._report(f"{app}: {path} is not uploaded: {reason}")

    def send(self, machine: tuple[str, int], app: str) -> str:
        """Deploys the application *app* to *machine*, and returns its name there.

        If that machine does not allow programs, the local name is returned, and the file must
        already exist there. Raises EdgeError if the machine does not respond or *app* cannot be
        packed.
        """
        self.pack([app])
        packed = self._packed[app]
        if packed is None:
            return app
        try:
            upload_program(packed, lambda piece: self._ask(machine, "program.put", piece))
        except PeerError as error:
            if error.cause != "refused":
                raise
            if machine not in self._refused:
                self._refused.add(machine)
                self._report(f"{error}; {app} must already be installed on that machine")
            return app
        return packed.address
