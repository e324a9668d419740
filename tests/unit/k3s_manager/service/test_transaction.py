"""A change of k3s on one node that fails early, or that meets what another run has left."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed, Refused
from homelab.k3s_manager.service.download import BINARY
from homelab.k3s_manager.service.replaced_files import OLD_BINARY
from homelab.k3s_manager.service.session import NodeSession
from homelab.k3s_manager.service.transaction import Transaction, abandon_change
from homelab.state.records.k3s_change import K3sChange, NewOptions, NewRelease, find_unfinished_change, record_change
from support.fake_shell import FileShell, done
from unit.builders import UUID, agent_node
from unit.contexts import context

OLD, NEW = "v1.33.4+k3s1", "v1.33.5+k3s1"
UPGRADE = NewRelease(OLD, NEW, can_roll_back=True)
DROP_IN = "/etc/rancher/k3s/config.yaml.d/zz-homelab-args.yaml"
OPTIONS = NewOptions(DROP_IN, "K3S_AGENT_ARGS")


class Agent:
    """A k3s agent that is Ready after each restart. The content of its binary is its release."""

    def __init__(self, texts):
        self.restarts = 0
        self.can_restart = True
        self.shell = FileShell(self._respond)
        for path, text in {BINARY: OLD, **texts}.items():
            self.shell.files.provide(path, text.encode())
        run = context(None, report=Mock())
        self.journal = run.journal
        self.session = NodeSession("a", self.shell, "k3s-agent", UUID)
        self.releases = Mock(copy_to=lambda _shell, _name, release: self.shell.files.provide(BINARY, release.encode()))
        servers = Mock(node=lambda name: agent_node(name, version=self.read(BINARY)), expecting_outages=nullcontext)
        self.transaction = Transaction(run, servers, self.releases, self.session)

    @property
    def open_change(self):
        return find_unfinished_change(self.journal, UUID)

    def read(self, path):
        return self.shell.files.read(path).decode()

    def leave_unfinished(self, edit):
        """Record a change as a run that is killed before it restarts k3s."""
        record_change(self.journal, K3sChange(edit, UUID, "a", "k3s-agent", self.session.read_invocation()))

    def _respond(self, line, _):
        if line.endswith("k3s --version"):
            return done(f"k3s version {self.read(BINARY)} (1)\n")
        if "systemctl restart" in line:
            self.restarts += self.can_restart
            return done() if self.can_restart else done(stderr="Failed to connect to bus", exit_code=1)
        if "--value" in line:
            return done(f"{self.restarts}\n")
        return done(f"ActiveState=active\nInvocationID={self.restarts}\n") if "systemctl" in line else None


def test_binary_that_cannot_be_copied_ends_the_change_without_a_restart():
    agent = Agent({})
    agent.releases.copy_to = Mock(side_effect=Refused("k3s cannot be written", "No space left on device", status=1))

    with pytest.raises(Refused, match="No space left"):
        agent.transaction.install_release(UPGRADE, "")

    assert (agent.read(BINARY), agent.restarts, agent.open_change) == (OLD, 0, None)


def test_copy_of_the_old_release_is_kept_if_another_computer_has_already_replaced_the_binary():
    agent = Agent({BINARY: NEW, OLD_BINARY: OLD})

    agent.transaction.install_release(UPGRADE, "")

    assert (agent.read(OLD_BINARY), agent.restarts, agent.open_change) == (OLD, 1, None)


def test_unfinished_upgrade_leaves_a_release_that_someone_has_installed_since():
    agent = Agent({OLD_BINARY: OLD})
    agent.leave_unfinished(UPGRADE)
    agent.shell.files.provide(BINARY, b"v1.34.1+k3s1")
    agent.restarts = 1

    assert agent.transaction.finish(agent.open_change) is False

    assert (agent.read(BINARY), agent.restarts, agent.open_change) == ("v1.34.1+k3s1", 1, None)


def test_untested_options_of_a_killed_run_are_withdrawn_before_the_next_change():
    agent = Agent({DROP_IN: "untested", f"{DROP_IN}.before": "working"})
    agent.leave_unfinished(OPTIONS)

    agent.transaction.install_release(UPGRADE, "")

    assert (agent.read(DROP_IN), agent.read(BINARY), agent.restarts) == ("working", NEW, 1)


def test_upgrade_without_a_rollback_counts_as_interrupted_if_k3s_could_not_be_restarted():
    agent = Agent({})
    agent.can_restart = False

    with pytest.raises(NodeFailed, match="Failed to connect to bus"):
        agent.transaction.install_release(UPGRADE._replace(can_roll_back=False), "")

    assert (agent.read(BINARY), agent.open_change.fate) == (NEW, "was interrupted")


def test_drop_in_is_not_deleted_if_its_previous_version_is_gone():
    agent = Agent({DROP_IN: "current"})
    agent.leave_unfinished(OPTIONS)

    abandon_change(agent.journal, agent.session)

    assert (agent.read(DROP_IN), agent.open_change) == ("current", None)
