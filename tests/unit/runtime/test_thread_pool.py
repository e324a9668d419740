"""Ctrl-C at the moment when a wait for a task ends, which makes Python release a lock twice."""

import threading
from concurrent.futures import Future

import pytest

from homelab.runtime.thread_pool import ThreadPool


def release_twice():
    threading.Lock().release()


def test_error_of_the_waiting_thread_counts_as_ctrl_c():
    with pytest.raises(KeyboardInterrupt), ThreadPool():
        try:
            raise KeyboardInterrupt
        finally:
            release_twice()


def test_same_error_without_ctrl_c_is_not_hidden():
    with pytest.raises(RuntimeError), ThreadPool():
        release_twice()


def test_error_of_the_finishing_thread_does_not_end_it_with_a_traceback(monkeypatch):
    set_result = Future.set_result

    def set_result_and_fail(future, result):
        set_result(future, result)
        release_twice()

    monkeypatch.setattr(Future, "set_result", set_result_and_fail)

    with ThreadPool(max_workers=1) as pool:
        assert list(pool.map(str, (1, 2), timeout=60)) == ["1", "2"]
