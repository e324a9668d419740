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
COMMENT = "# API token made for this file; to remove it, on a node: pveum user token remove root@pam homelab"
SETTING = "API_TOKEN=root@pam!homelab=canary"


def with_tokens(*names, config):
    link = Mock(["call"], **{"call.return_value": [{"tokenid": name} for name in names]})
    return context(Mock(["links"], links={"pve1": link}), config=config)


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


@pytest.mark.parametrize(
    ("token", "lines", "existing", "is_deleted"),
    [
        pytest.param(TOKEN, [COMMENT, SETTING], "homelab", True, id="created-by-init"),
        pytest.param(TOKEN, [COMMENT, SETTING], "other", False, id="already-deleted"),
        pytest.param(TOKEN, ["# also used by Terraform", SETTING], "homelab", False, id="comment-of-the-user"),
        pytest.param(TOKEN, [f"NODE_1=pve1 {COMMENT}", SETTING], "homelab", False, id="comment-of-another-setting"),
        pytest.param(TOKEN, [COMMENT, f"# {SETTING}"], "homelab", False, id="set-outside-the-file"),
        pytest.param(None, [COMMENT, f"# {SETTING}"], "homelab", False, id="no-longer-used"),
    ],
)
def test_token_is_deleted_only_if_it_exists_and_has_the_comment_of_init(tmp_path, token, lines, existing, is_deleted):
    env_file = tmp_path / ".env"
    env_file.write_text("\n".join(lines))
    run = with_tokens(existing, config=replace(CONFIG, api=replace(CONFIG.api, token=token), file=env_file))

    assert api_token.is_created_by_init(run.config) is (lines == [COMMENT, SETTING])
    assert api_token.find_token_to_delete(run) == (TOKEN if is_deleted else None)


def test_token_of_another_env_is_listed_as_kept_but_the_one_in_use_is_not():
    run = with_tokens("homelab", "homelab-2", config=replace(CONFIG, api=replace(CONFIG.api, token=TOKEN)))

    kept, _hint = api_token.describe_other_tokens(run)

    assert kept == "KEEP: API token root@pam!homelab-2, which another .env may use"
