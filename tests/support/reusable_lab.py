"""An emulator that builds the default seed only for the tests that use it."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

from pvelab.lab import Lab
from pvelab.site import Site

T = TypeVar("T")


class ReusableLab(Lab):
    """Defers the reset between two tests, because most tests start with a reset to another seed."""

    _needs_reset = False

    def reset_on_first_use(self) -> None:
        """Reset to `fresh` when the emulator is next used, unless that use is a reset itself."""
        self._needs_reset = True

    def reset(self, seed: str = "fresh", **options: object) -> None:
        self._needs_reset = False
        super().reset(seed, **options)

    @property
    def _site(self) -> Site:
        """Return the emulator's state, through which every method of Lab works, after any deferred reset."""
        if self._needs_reset:
            self.reset()
        return self._current_site

    @_site.setter
    def _site(self, site: Site) -> None:
        self._current_site = site

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        """Do any deferred reset first. On the emulator's own thread, it would wait for itself."""
        if self._needs_reset:
            self.reset()
        return super()._run(work)
