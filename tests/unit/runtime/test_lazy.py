"""A lazy value is created on first use, and only once."""

import threading
from concurrent.futures import ThreadPoolExecutor

from homelab.runtime.lazy import Lazy


def test_threads_that_ask_together_share_one_value():
    all_asking = threading.Event()
    lazy = Lazy(lambda: all_asking.wait() and object())
    assert not lazy.is_created

    with ThreadPoolExecutor(4) as pool:
        answers = [pool.submit(lazy.get) for _ in range(4)]
        all_asking.set()

    assert len({answer.result() for answer in answers}) == 1
    assert lazy.is_created
