"""A host key that cannot be read is an error with a cure, and not a bug."""

import pytest

from homelab.errors import HomelabError
from homelab.guest.access.known_keys import read_host_key
from support.fake_shell import FakeShell, done
from unit.builders import vm


@pytest.mark.parametrize("result", [done(""), done("{} AAAA"), done("", "cat: I/O error", 1), done(exit_code=137)])
def test_unreadable_host_key_is_reported_with_a_cure(result):
    with pytest.raises(HomelabError) as raised:
        read_host_key(FakeShell(lambda *_: result), vm())

    assert raised.value.cure
