"""The directory that holds the throwaway cluster's settings, state, backups and kubeconfig."""

import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from acceptance_run.settings import UserSettings, is_setting
from homelab.cli.commands.init.env_text import EnvSetting, render_block
from homelab.config import env_file
from homelab.model.settings import Via
from homelab.operations.kubeconfig import OUTPUT_VARIABLE
from homelab.runtime import private_files
from homelab.runtime.home_dir import state_root
from homelab.state.directory import hold_lock

_NO_CRONTAB = "#!/bin/sh\necho 'no crontab for this test' >&2\nexit 1\n"
"""`destroy` refuses to start while a crontab line without --env runs homelab, which here would be the user's."""


class Workspace(NamedTuple):
    """It outlives a run only while something may be left in Proxmox."""

    path: Path
    users_state: Path

    @property
    def env_file(self) -> Path:
        return self.path / ".env"

    @property
    def via(self) -> Via:
        return Via.AUTO if any(line.key == "API_TOKEN" for line in env_file.read(self.env_file).lines) else Via.SSH

    @property
    def needs_cleanup(self) -> bool:
        return self._marker.exists()

    @property
    def _marker(self) -> Path:
        return self.path / "started"

    @property
    def store_marker(self) -> Path:
        """It exists while the pool's store, if there is one, is the test's."""
        return self.path / "store"

    def mark_started(self) -> None:
        """Record that Proxmox is about to be changed."""
        private_files.write_atomically(self._marker, "")

    def mark_clean(self) -> None:
        """Record that nothing is left in Proxmox."""
        self._marker.unlink()

    def prepare(self, user: UserSettings) -> None:
        """Start afresh, with copies of the host keys and certificates that the user trusts."""
        shutil.rmtree(self.path, ignore_errors=True)
        crontab = self.path / "bin" / "crontab"
        private_files.write_new(crontab, _NO_CRONTAB)
        crontab.chmod(0o700)
        if (self.users_state / "trust").is_dir():
            shutil.copytree(self.users_state / "trust", state_root() / "trust")
        known_hosts = user.config.ssh.known_hosts
        keys = known_hosts.read_bytes() if known_hosts and known_hosts.is_file() else b""
        private_files.write_atomically(self.path / "known_hosts", keys)

    def write_settings(self, values: Mapping[str, str]) -> None:
        """Write the `.env`. homelab adds new host keys to SSH_KNOWN_HOSTS, and so not to the user's file."""
        values = {**values, "SSH_KNOWN_HOSTS": str(self.path / "known_hosts")}
        lines = render_block([EnvSetting(key, value) for key, value in values.items()])
        private_files.write_atomically(self.env_file, "\n".join([*lines, ""]))

    def isolate(self, environment: Mapping[str, str]) -> dict[str, str]:
        """Return the environment in which homelab has only this directory. HOME stays, for ssh_config and the keys."""
        kept = {name: text for name, text in environment.items() if not is_setting(name)}
        folders = {f"XDG_{kind}_HOME": str(self.path / kind.lower()) for kind in ("CACHE", "CONFIG", "DATA", "STATE")}
        kubeconfigs = dict.fromkeys(("KUBECONFIG", OUTPUT_VARIABLE), str(self.path / "kubeconfig"))
        programs = os.pathsep.join([str(self.path / "bin"), *os.get_exec_path(environment)])
        return kept | folders | kubeconfigs | {"PATH": programs}


@contextmanager
def enter_workspace(now: float) -> Iterator[Workspace]:
    """Lock the workspace, and isolate this process and its children in it. Raises Locked during another test."""
    root = state_root().with_name("homelab-acceptance")
    workspace = Workspace(root / "cluster", state_root())
    before = dict(os.environ)
    private_files.create_directory(root)
    with hold_lock(root, now):
        try:
            _set_environment(workspace.isolate(before))
            yield workspace
        finally:
            _set_environment(before)
            if not workspace.needs_cleanup:
                shutil.rmtree(root)


def _set_environment(variables: Mapping[str, str]) -> None:
    os.environ.clear()
    os.environ.update(variables)
