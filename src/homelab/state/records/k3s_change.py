"""Records in the journal which file of k3s is being replaced on which node, so that a later run can finish that."""

from typing import NamedTuple

from homelab.state.journal import RECONFIGURED, RECONFIGURING, Journal, JournalEntry


class NewOptions(NamedTuple):
    """A drop-in file is replaced. `subject` names the setting, such as `K3S_VIP`."""

    path: str
    subject: str
    other_paths: tuple[str, ...] = ()
    """Further drop-ins that are replaced in the same restart."""
    stale_files: tuple[str, ...] = ()
    """Files that k3s must not find when it starts with the new options, or with the previous ones again."""


class NewRelease(NamedTuple):
    """The k3s binary is replaced."""

    old: str
    new: str
    can_roll_back: bool
    """False if etcd in the old release cannot read the data once the new one has run."""


class K3sChange(NamedTuple):
    """The change of one file on one node, with all that is needed to finish it while the Kubernetes API is down."""

    edit: NewOptions | NewRelease
    uuid: str
    name: str
    """Empty if version 1.8.1 or earlier made the record."""
    unit: str
    invocation: str
    """The InvocationID of the k3s that ran with the previous file."""
    outside_address: str = ""
    """Where to log in, if the machine is not a VM in `.env`."""
    is_rolling_back: bool = False
    failure: str = ""
    """Why k3s did not start, if a run has seen that and could not roll back."""

    @property
    def can_roll_back(self) -> bool:
        return isinstance(self.edit, NewOptions) or self.edit.can_roll_back

    @property
    def fate(self) -> str:
        return "failed" if self.failure else "was interrupted"

    @property
    def title(self) -> str:
        edit = self.edit
        what = f"the change of {edit.subject}" if isinstance(edit, NewOptions) else f"the upgrade to k3s {edit.new}"
        return f"{what} on {self.name or 'a k3s node'}"


def record_change(journal: Journal, change: K3sChange) -> None:
    """Record a change before the file is replaced. A later record for the same machine supersedes it."""
    edit = change.edit
    fields: dict[str, object]
    if isinstance(edit, NewOptions):
        fields = {
            "path": edit.path,
            "subject": edit.subject,
            "other_paths": list(edit.other_paths),
            "stale_files": list(edit.stale_files),
        }
    else:
        fields = {"old_release": edit.old, "release": edit.new, "can_roll_back": edit.can_roll_back}

    journal.note(
        RECONFIGURING,
        uuid=change.uuid,
        name=change.name,
        unit=change.unit,
        invocation=change.invocation,
        outside_address=change.outside_address,
        is_rolling_back=change.is_rolling_back,
        failure=change.failure,
        **fields,
    )


def list_unfinished_changes(journal: Journal) -> list[K3sChange]:
    """Return the changes that were begun and not finished, newest first. A machine has at most one."""
    latest: dict[str, JournalEntry] = {}
    # Each round finds the newest entry of a machine that has not been seen yet.
    while entry := journal.latest((RECONFIGURING, RECONFIGURED), lambda other: other["uuid"] not in latest):
        latest[entry["uuid"]] = entry
    return [_parse(entry) for entry in latest.values() if entry["event"] == RECONFIGURING]


def find_unfinished_change(journal: Journal, uuid: str) -> K3sChange | None:
    return next((change for change in list_unfinished_changes(journal) if change.uuid == uuid), None)


def close_changes(journal: Journal, uuid: str | None = None) -> None:
    """Record that nothing is left to finish on the machine with this system UUID, or by default on any machine."""
    for change in list_unfinished_changes(journal):
        if uuid in (None, change.uuid):
            journal.note(RECONFIGURED, uuid=change.uuid)


def _parse(entry: JournalEntry) -> K3sChange:
    edit: NewOptions | NewRelease
    if "release" in entry:
        edit = NewRelease(entry["old_release"], entry["release"], entry["can_roll_back"])
    else:
        edit = NewOptions(
            entry["path"], entry["subject"], tuple(entry.get("other_paths", ())), tuple(entry.get("stale_files", ()))
        )
    return K3sChange(
        edit,
        uuid=entry["uuid"],
        name=entry.get("name", ""),
        unit=entry["unit"],
        invocation=entry["invocation"],
        outside_address=entry.get("outside_address", ""),
        is_rolling_back=entry.get("is_rolling_back", False),
        failure=entry.get("failure", ""),
    )
