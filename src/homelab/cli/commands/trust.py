"""`python -m homelab.main trust`: lists the certificates and host keys of all machines, and asks about unknown ones."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import NamedTuple

from homelab.cli.common import App
from homelab.cli.options import CHECK_EXIT_CODES, CommandParser, add_shared_options, read_request
from homelab.clients.proxmox import tls
from homelab.clients.proxmox.discovery import configured_hosts, find_member, read_cluster_status
from homelab.clients.proxmox.ssh_transport import Ssh
from homelab.clients.proxmox.tls import is_node_certificate
from homelab.clients.ssh.host_keys import RevokedHostKey
from homelab.clients.ssh.shell import CheckedKey, Shell, Shells
from homelab.clients.tcp_probe import Probes
from homelab.context import lifecycle
from homelab.context.trust import KEEP, Identities, Questions, certificate_lines, host_key_lines
from homelab.errors import ChangedIdentity, ExitCode, HomelabError, Problem, Unreachable
from homelab.model import Member
from homelab.model.settings import Config, NodeConfig, Via
from homelab.report import Report
from homelab.report.report import problem_to_json
from homelab.runtime.invocation import command
from homelab.state.trust_store import TrustStore

# --- certificates and host keys ---------------------------------------------------------------------------------------


KNOWN = "known from before"


class Standing(Enum):
    """Is a certificate or host key trusted? REFUSED: it contradicts the configuration, so the user is not asked."""

    TRUSTED = "trusted"
    NEW = "not trusted"
    CHANGED = "changed"
    REFUSED = "refused"


@dataclass(frozen=True, slots=True)
class Shown:
    """A certificate or host key presented at one endpoint. `value` identifies it.

    `by` says why it is trusted or not, `lines` is the text shown before the question, `keep` stores a yes.
    """

    where: str
    fingerprint: str
    value: str
    standing: Standing
    by: str
    lines: tuple[str, ...]
    keep: Callable[[], None]


@dataclass(frozen=True, slots=True)
class IdentityChecks:
    """Reads certificates and host keys and compares them with the configuration and the stored ones. Asks nothing."""

    config: Config
    store: TrustStore

    def certificate(self, host: str, port: int, node: NodeConfig | None) -> Shown:
        """The certificate of an API. `node` is None for addresses of PVE_IPS. Raises Unreachable."""
        try:
            shown = tls.fetch_fingerprint(host, port)
            standing, by, before = self._judged(host, port, node, shown)
        except OSError as error:
            why = (error.strerror or str(error)).lower()
            raise Unreachable(f"API at {host} port {port}", why, "on the node: systemctl status pveproxy") from error
        return Shown(
            f"API {host}:{port}",
            f"SHA-256 {shown}",
            shown,
            standing,
            by,
            certificate_lines(host, port, shown, before),
            lambda: self.store.keep_certificate(host, port, shown),
        )

    def _judged(self, host: str, port: int, node: NodeConfig | None, shown: str) -> tuple[Standing, str, str]:
        """The standing, its reason, and the fingerprint trusted until now, if it is to be shown."""
        for one in self.config.nodes:
            if one.fingerprint == shown and node in (None, one):
                return Standing.TRUSTED, one.key("PROXMOX_FINGERPRINT"), shown
        if node and node.fingerprint:
            return Standing.REFUSED, f"it is not the one of {node.key('PROXMOX_FINGERPRINT')}", node.fingerprint
        ca_bundle = self.config.api.ca_bundle
        why = tls.ca_error(host, port, ca_bundle)
        if not why:
            return Standing.TRUSTED, "PROXMOX_CA_BUNDLE" if ca_bundle else "a public CA", ""
        before = self.store.certificate(host, port, is_confirmed=ca_bundle is not None)
        if before is None:
            return Standing.NEW, why, ""
        return (Standing.TRUSTED, KNOWN, "") if before == shown else (Standing.CHANGED, f"before: {before}", before)

    def host_key(self, shell: Shell) -> Shown:
        """The host key of a machine. Raises Unreachable."""
        seen = shell.host_key()
        shown = seen.shown
        standing, by, before = _judged(seen)
        return Shown(
            f"SSH {shell.where}",
            f"{shown.key.kind} {shown.key.fingerprint}",
            str(shown.key),
            standing,
            by,
            host_key_lines(shown, before),
            lambda: self.store.keep_host_key(shown.name, str(shown.key)),
        )


def _judged(seen: CheckedKey) -> tuple[Standing, str, str]:
    """The standing, its reason, and the keys known until now."""
    if seen.trouble is None:
        return Standing.TRUSTED, "known_hosts", ""
    if isinstance(seen.trouble, RevokedHostKey):
        return Standing.REFUSED, seen.trouble.why, ""
    before = ", ".join(f"{key.kind} {key.fingerprint}" for key in seen.shown.known if key.kind == seen.shown.key.kind)
    return (Standing.CHANGED, f"before: {before}", before) if before else (Standing.NEW, "not in known_hosts", "")


# --- the command ------------------------------------------------------------------------------------------------------


class Place(NamedTuple):
    """An address to check. `node` is None for those of PVE_IPS, which may be any node's; a port of 0 is skipped."""

    host: str
    api_port: int
    ssh_port: int
    node: NodeConfig | None = None


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Show certificates and SSH host keys of nodes and k3s servers, and ask about\nthose that are new."
    )
    parser.epilog = CHECK_EXIT_CODES
    add_shared_options(parser, "--node", takes_names=True)


def run(args: argparse.Namespace, app: App) -> int:
    """Review the host keys and certificates of the named nodes, or of all nodes."""
    with app.use_config(read_request(args)) as config:
        return _review_all(config, app.via, app.report)


def _review_all(config: Config, via: Via, report: Report) -> int:
    """Check all machines, ask about unknown keys and certificates, and print the result.

    Returns 0 if everything is trusted and every node was reached, else 1.
    """
    report.secrets = lifecycle.secrets_in(config, report)
    store = lifecycle.trust_store(report)
    with report.details(), lifecycle.shells_for(config, Identities(store)) as shells:
        review = Review(config, via, report, shells, store)
        review.check(review.configured_places())
        review.check(review.places_in_cluster())
        for address in config.k3s.existing_servers:
            review.check_host_key(shells.server(address, config.ssh.guest_port, config.guest.user))
    return review.finish()


class Row(NamedTuple):
    """One certificate or host key in the output."""

    where: str
    fingerprint: str
    standing: str
    is_trusted: bool

    def to_json(self) -> dict[str, object]:
        return {
            "where": self.where,
            "fingerprint": self.fingerprint,
            "standing": self.standing,
            "is_trusted": self.is_trusted,
        }


@dataclass(slots=True)
class Review:
    """Checks certificates and host keys one after the other, asks the user if necessary, and collects the output."""

    config: Config
    via: Via
    report: Report
    shells: Shells
    store: TrustStore
    _answering: list[Place] = field(default_factory=list)
    _rows: list[Row] = field(default_factory=list)
    _problems: list[Problem] = field(default_factory=list)
    _trusted: dict[str, str] = field(default_factory=dict)
    _has_open: bool = False

    @property
    def _questions(self) -> Questions:
        return Questions(self.report)

    def configured_places(self) -> list[Place]:
        """The addresses in `.env`: those of each node, then those of PVE_IPS."""
        config = self.config
        of_nodes = [
            self._place(host, one) for one in self._missing() for host in configured_hosts(one, config.node_domain)
        ]
        taken = {place.host for place in of_nodes}
        others = [self._place(host) for host in config.fallback_addresses if host not in taken]
        return of_nodes + others

    def places_in_cluster(self) -> list[Place]:
        """The nodes that have not answered so far, at the addresses that the cluster has for them."""
        missing = self._missing()
        tried = {"", *(place.host for place in self._answering)}
        members = self._members() if missing and self.via is not Via.API else ()
        found = [(member.address, node) for node in missing if (member := find_member(node, members))]
        return [self._place(address, node) for address, node in found if address not in tried]

    def _place(self, host: str, node: NodeConfig | None = None) -> Place:
        ports = node or self.config
        return Place(host, 0 if self.via is Via.SSH else ports.api_port, ports.ssh_port, node)

    def _missing(self) -> list[NodeConfig]:
        """The nodes of this command without an answering address."""
        found = {place.node.number for place in self._answering if place.node}
        return [one for one in self.config.nodes_in_run if one.number not in found]

    def _members(self) -> Sequence[Member]:
        """The members of the cluster, from the first node that tells them over SSH."""
        for place in self._answering:
            with suppress(HomelabError):
                return read_cluster_status(self._ssh(place)).members
        return ()

    def _ssh(self, place: Place) -> Ssh:
        return Ssh("", self.shells.node(place.host, place.ssh_port), self.config.ssh.user)

    def check(self, places: Sequence[Place]) -> None:
        """Decide about the host key and the certificate at each of these addresses that answers."""
        probes = Probes()
        probes.start((place.host, port) for place in places for port in (place.api_port, place.ssh_port) if port)
        probes.wait_until(probes.all_done)
        for place in places:
            has_ssh, has_api = (probes.is_open((place.host, port)) for port in (place.ssh_port, place.api_port))
            if has_ssh or has_api:
                self._answering.append(place)
            if has_ssh:
                self.check_host_key(self.shells.node(place.host, place.ssh_port))
            if has_api:
                self._check_certificate(place)

    def check_host_key(self, shell: Shell) -> None:
        try:
            self._decide(IdentityChecks(self.config, self.store).host_key(shell))
        except Unreachable as error:
            self._problems.append(error.problem)

    def _check_certificate(self, place: Place) -> None:
        try:
            shown = IdentityChecks(self.config, self.store).certificate(place.host, place.api_port, place.node)
        except Unreachable as error:
            self._problems.append(error.problem)
        else:
            self._decide(self._compared_with_node(place, shown))

    def _decide(self, shown: Shown) -> None:
        reason = self._reason_to_trust(shown)
        if reason:
            self._trusted.setdefault(shown.value, shown.where)
        self._has_open |= not reason and shown.standing is not Standing.REFUSED
        standing = f"trusted: {reason}" if reason else f"NOT TRUSTED: {shown.by}"
        self._rows.append(Row(shown.where, shown.fingerprint, standing, bool(reason)))

    def _reason_to_trust(self, shown: Shown) -> str:
        """Why it is trusted, such as `known_hosts` or `by your answer`; empty if it is not. May ask the user."""
        if shown.standing is Standing.TRUSTED:
            return shown.by
        if shown.standing is Standing.REFUSED or not self._questions.can_be_asked:
            return ""
        is_trusted_elsewhere = shown.standing is Standing.NEW and shown.value in self._trusted
        if not is_trusted_elsewhere and not self._questions.agreed(shown.lines, KEEP):
            return ""
        shown.keep()
        return f"the same as {self._trusted[shown.value]}" if is_trusted_elsewhere else "by your answer"

    def _compared_with_node(self, place: Place, shown: Shown) -> Shown:
        """Compare an untrusted certificate with those installed on the node, if SSH works, and update its standing."""
        may_ask = self.via is Via.AUTO and self.config.api.ca_bundle is None
        if shown.standing not in (Standing.NEW, Standing.CHANGED) or not may_ask:
            return shown
        try:
            is_installed = is_node_certificate(shown.value, self._ssh(place))
        except ChangedIdentity as changed:
            return replace(shown, standing=Standing.REFUSED, by=changed.why)
        if is_installed is None:
            return shown
        if not is_installed:
            return replace(shown, standing=Standing.REFUSED, by="it is not the node's own")
        self.store.keep_certificate(place.host, place.api_port, shown.value, is_confirmed=False)
        return replace(shown, standing=Standing.TRUSTED, by="the node's own, as it says over SSH")

    def finish(self) -> int:
        """Print the result and return the exit code."""
        is_worked_on = self.config.request.is_worked_on
        dropped = (node for node in self.config.dropped if is_worked_on(node.number))
        self._problems += [problem for node in dropped for problem in node.problems]
        for node in self._missing() if all(place.node for place in self._answering) else ():  # else it may be any node
            cure = f"switch the node on, or correct {node.key('NODE_HOST')}"
            self._problems.append(Problem(f"node {node.name} is not reached", "no answer", cure))
        unknown = sum(not row.is_trusted for row in self._rows)
        if unknown:
            why = f"{unknown} of {len(self._rows)}"
            self._problems.append(Problem("some certificates or host keys are not trusted", why, self._cure()))
        code = ExitCode.FAILED if self._problems else ExitCode.OK
        if self.report.is_json:
            self.report.say_json(self._as_json(code))
            return code
        for problem in self._problems:
            self.report.problem(problem)
        for row in self._rows:
            self.report.say(f"{row.where}  {row.fingerprint}")
            self.report.say(f"    {row.standing}")
        return code

    def _cure(self) -> str:
        if not self._has_open:
            return "correct .env or known_hosts where they are wrong, or find out what answers in the machine's place"
        if self._questions.can_be_asked:
            return f"answer y to those that you have compared: {command('trust')}"
        return f"nobody can be asked here: run {command('trust')} on a terminal, without --json and --quiet"

    def _as_json(self, code: ExitCode) -> dict[str, object]:
        return {
            "exit_code": int(code),
            "shown": [row.to_json() for row in self._rows],
            "problems": [problem_to_json(problem) for problem in self._problems],
        }
