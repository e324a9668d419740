"""A VM's notes record which cloud-init user snippet an old OS had, so that `undo` can bring it back."""

import pytest

from homelab.model import Rebuild, VmConfig
from homelab.model.history import SnippetChange
from homelab.state import vm_notes
from unit.recorded import noted, record_in

OLD = "local-zfs:vm-107-disk-0"
BEGUN = Rebuild(started_at=1_798_000_000.0, slot="scsi0", old_slot_value=f"{OLD},size=32G", was_running=True)


def finished(notes: str) -> str:
    config = VmConfig({"description": notes, "scsi0": "local-zfs:vm-107-disk-1,size=32G"})
    return vm_notes.render_notes(vm_notes.read(config).finished())


@pytest.mark.parametrize("old", ["local:snippets/my node.yaml", "", None])
def test_old_os_keeps_the_record_of_its_user_snippet_only_if_the_rebuild_has_changed_it(old: str | None) -> None:
    begun = BEGUN._replace(snippet_change=None if old is None else SnippetChange(old, "nas:snippets/other.yaml"))
    text = noted("", unfinished_rebuild=begun)

    assert record_in(text).unfinished_rebuild == begun
    assert record_in(finished(text)).replaced_systems[0].user_snippet == old


@pytest.mark.parametrize("forged", ["/etc/shadow", "local:snippets/../a", "local:snippets/a,meta=local:snippets/b"])
def test_notes_can_name_nothing_but_one_snippet(forged: str) -> None:
    text = noted("", unfinished_rebuild=BEGUN._replace(snippet_change=SnippetChange(forged, "")))
    later = f"{finished(text)}\n\nhomelab: user snippet {forged} ran on {OLD}"

    assert record_in(text).unfinished_rebuild == BEGUN
    assert record_in(later).replaced_systems[0].user_snippet is None


def test_vendor_snippet_is_recorded_apart_from_the_user_snippet() -> None:
    user, vendor = "local:snippets/user.yaml", "local:snippets/vendor.yaml"
    begun = BEGUN._replace(snippet_change=SnippetChange(user, ""), vendor_change=SnippetChange(vendor, ""))
    text = noted("", unfinished_rebuild=begun)

    assert record_in(text).unfinished_rebuild == begun
    assert record_in(finished(text)).replaced_systems[0].snippets == {"user": user, "vendor": vendor}
