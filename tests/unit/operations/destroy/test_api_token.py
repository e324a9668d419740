"""Which API token `destroy` deletes, and what it reports if that fails."""

from unittest.mock import Mock

import pytest

from homelab.errors import HomelabError, Refused
from homelab.model.settings import ApiToken, Secret
from homelab.operations.destroy import api_token
from support.changes import replace
from unit.builders import CONFIG
from unit.contexts import context

TOKEN = ApiToken("root@pam", "homelab", Secret("canary"))


def failing(why):
    link = Mock(uses_ssh=False, **{"call.side_effect": Refused("DELETE token", why, status=500)})
    return context(Mock(links={"pve1": link}))


@pytest.mark.parametrize("name", [None, "deleted.env"])
def test_token_is_kept_if_no_file_shows_that_init_created_it(tmp_path, name):
    config = replace(CONFIG, api=replace(CONFIG.api, token=TOKEN), file=name and tmp_path / name)

    assert api_token.find_token_to_delete(context(None, config=config)) is None


def test_failed_deletion_is_an_error_unless_the_token_is_already_gone():
    api_token.delete(failing("no such token 'homelab' for user 'root@pam'"), TOKEN)

    with pytest.raises(HomelabError, match="cfs lock timeout") as raised:
        api_token.delete(failing("cfs lock timeout"), TOKEN)

    assert "pveum user token remove root@pam homelab" in raised.value.cure
