"""The advice on room, where its storage cannot be found any more."""

from unittest.mock import Mock

from homelab.volume_backups import room_advice
from unit.builders import vm


def test_home_without_a_place_has_no_figures():
    assert room_advice.describe_room([]) == ""


def test_overrun_in_a_storage_that_is_gone_names_no_archive_to_delete():
    problem = room_advice.describe_overrun(Mock(list_places=list), vm(), "nas")

    assert "more room than nas may take" in problem.what
    assert problem.cure == room_advice.ADD_ROOM
