"""Makes long waits cheap. Each poll is a real request, so a timeout of minutes can cost more than a whole rebuild."""

from __future__ import annotations

import pytest

from support.clock import SteppingClock, oversleeping

with_sparse_polling = pytest.mark.usefixtures("sparse_polling")
"""For scenarios that wait for a timeout or a slow task. Do not use it where a duration is the point."""


@pytest.fixture
def sparse_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Poll less often during long waits. Runs in other processes and real guests are not affected."""
    monkeypatch.setattr(SteppingClock, "sleep", oversleeping(SteppingClock.sleep))
