"""The privileges that an API token needs for a VM. Each missing one is reported with its path."""

from dataclasses import dataclass, field

import pytest

from homelab.context import privileges
from homelab.context.privileges import VmScope
from homelab.errors import Refused, TimedOut, Unreachable
from homelab.model import BridgeState, StorageState, TagRules
from homelab.model.settings import ApiToken, K3sConfig, Secret
from homelab.runtime.invocation import cite_help
from support.changes import replace
from unit.builders import CONFIG, NODE, node_config

TOKEN = ApiToken("svc@pve", "home", Secret("5ecret"))
WANTED = VmScope("pve1", 107, "local-zfs", "local", ("vmbr0", "vmbr1"))
NO_SSH = Unreachable("SSH to node pve1", "no SSH address of it answers")
FORBIDDEN = Refused("GET /cluster/status", "Permission check failed (/, Sys.Audit)", status=403)
RECIPE = f"To grant individual privileges, see {cite_help('Create a least-privilege API token')}."


def said(answer):
    if isinstance(answer, Exception):
        raise answer
    return answer


@dataclass
class Cluster:
    """A fake Proxmox whose token has all required privileges, except those listed by path."""

    lacks: dict = field(default_factory=dict)
    release_is: str = "9.2"
    is_ssh: bool = False
    tags: TagRules = field(default_factory=TagRules)
    ssh: Exception | None = NO_SSH
    shown: tuple | Exception = (BridgeState("vmbr1", is_active=True),)
    more: dict = field(default_factory=dict)
    storages_are: tuple = ()

    def uses_ssh(self, _node):
        return self.is_ssh

    def release(self, _node):
        return self.release_is

    def granted(self, path, *, node=""):
        assert node
        needed = (*privileges.REQUIRED_PRIVILEGES, *privileges.CPU_MODEL_PRIVILEGES, privileges.CLOUD_INIT)
        held = {name for need in needed for name in need.privileges}
        return {**dict.fromkeys(held - self.lacks.get(path, set()), 1), **self.more.get(path, {})}

    def tag_rules(self):
        return self.tags

    def bridges(self, _node):
        return said(self.shown)

    def has_root(self, _node):
        return self.ssh is None

    def all_storages(self, _node):
        return said(self.ssh) or self.storages_are


def judged(cluster, wanted=WANTED, token=TOKEN):
    return privileges.check_token(cluster, token, wanted)


def told(cluster, wanted=WANTED):
    """Return why the VM cannot be created, and the fix."""
    problem = judged(cluster, wanted).problem
    assert problem.what == "pve1: the API token lacks privileges"
    return problem.why, problem.cure


@pytest.mark.parametrize("release", ["8.4", "9.2", "9.3"])
def test_every_single_privilege_that_is_missing_is_named_and_nothing_else(release):
    for need in privileges.list_required_privileges(WANTED, *privileges.parse_release(release)):
        judgement = judged(Cluster({need.path: set(need.privileges)}, release))
        problem = judgement.problem or judgement.warning
        assert problem.why.split(". Without")[0] == f"{need.privilege} on {need.grant_path}"
        assert judgement.hidden == {need.path}


@pytest.mark.parametrize(
    ("major", "agent"),
    [(8, ["VM.Monitor"]), (9, ["VM.GuestAgent.Audit", "VM.GuestAgent.FileRead"])],
)
def test_the_guest_agents_privileges_are_those_of_the_release(major, agent):
    assert [
        need.privilege
        for need in privileges.list_required_privileges(WANTED, major)
        if need.without == privileges.NO_AGENT_ACCESS
    ] == agent


@pytest.mark.parametrize(("release", "major"), [("8.2", 8), ("8.4", 8), ("9.2", 9), ("10.0", 10), ("", 9)])
def test_names_follow_the_major_release_and_newer_releases_use_the_latest_names(release, major):
    assert privileges.parse_release(release)[0] == major
    assert privileges.list_required_privileges(WANTED, max(major, 9), 3) == privileges.list_required_privileges(
        WANTED, 9, 3
    )


def test_guest_agent_privileges_are_not_needed_without_a_join():
    alone = replace(WANTED, is_join_wanted=False)
    assert {need.without for need in privileges.list_required_privileges(alone, 9)} == {
        "",
        privileges.IMAGE_COPIED_BY_ROOT,
        privileges.NO_CLUSTER_LOCK,
    }
    assert alone.new_tags == {"homelab", "homelab-unfinished"}


def test_vm_without_a_vmid_needs_privileges_on_all_vms():
    on_one_path = Cluster(more={"/vms": {"VM.Allocate": 0}})
    assert told(on_one_path, replace(WANTED, vmid=0))[0] == "VM.Allocate on /vms"
    assert judged(on_one_path).problem is None


def test_token_with_everything_may_create_the_vm():
    assert judged(Cluster()) == privileges.PrivilegeCheck()


def test_root_over_ssh_is_not_asked_for_privileges():
    nothing = {need.path: set(need.privileges) for need in privileges.list_required_privileges(WANTED, 9)}
    assert judged(Cluster(nothing, is_ssh=True)) == privileges.PrivilegeCheck()
    assert judged(Cluster(nothing), token=None) == privileges.PrivilegeCheck()


def test_all_missing_privileges_are_reported_together_with_the_manual_section():
    lacks = {
        "/vms/107": {"VM.Config.Disk", "VM.PowerMgmt"},
        "/sdn/zones/localnetwork/vmbr1": {"SDN.Use"},
        "/pool/homelab-run": {"Pool.Audit"},
    }
    why = "VM.PowerMgmt, VM.Config.Disk on /vms; SDN.Use on /sdn/zones/localnetwork/vmbr1; Pool.Audit on /pool"

    assert told(Cluster(lacks)) == (why, RECIPE)


def test_token_of_root_lacks_only_what_privilege_separation_takes_from_it():
    judgement = judged(Cluster({"/vms/107": {"VM.Allocate"}}), token=ApiToken("root@pam", "home", Secret("5ecret")))

    assert judgement.problem.cure == (
        f"To give the token all privileges, run this on a Proxmox host:\n"
        f"  pveum user token modify root@pam home --privsep 0\n{RECIPE}"
    )


def test_missing_optional_privileges_warn_without_stopping_the_run():
    judgement = judged(Cluster({"/pool/homelab-run": {"Pool.Allocate", "Pool.Audit"}}))

    assert judgement.problem is None
    assert judgement.warning.why == f"Pool.Allocate, Pool.Audit on /pool. Without them, {privileges.NO_CLUSTER_LOCK}"
    assert judgement.warning.cure == RECIPE


def test_privileges_on_the_zone_of_a_vnet_are_not_checked():
    lacks = {"/sdn/zones/localnetwork/vmbr0": {"SDN.Use"}, "/sdn/zones/localnetwork/vmbr1": {"SDN.Use"}}
    shown = (BridgeState("vmbr0", is_active=True, is_vnet=True), BridgeState("vmbr1", is_active=True))
    assert told(Cluster(lacks, shown=shown))[0] == "SDN.Use on /sdn/zones/localnetwork/vmbr1"
    assert "vmbr0" in told(Cluster(lacks, shown=FORBIDDEN))[0]


def test_vlan_has_permissions_of_its_own_below_its_bridge():
    needed = privileges.list_required_privileges(WANTED._replace(bridges=("vmbr0,tag=40",)), 9)
    assert [need.path for need in needed if need.privilege == "SDN.Use"] == ["/sdn/zones/localnetwork/vmbr0/40"]


def test_image_is_transferred_over_ssh_if_the_token_lacks_privileges():
    lacks = {"/storage/local": {"Datastore.AllocateTemplate"}}
    assert judged(Cluster(lacks, ssh=None)).problem is None
    assert judged(Cluster(lacks, ssh=None)).warning.why.endswith(f"Without them, {privileges.IMAGE_COPIED_BY_ROOT}")
    assert told(Cluster(lacks, ssh=TimedOut("SSH to node pve1", "no answer in time")))[0].endswith("on /storage/local")


def test_keeping_the_startup_order_requires_sys_modify():
    why, cure = told(Cluster(), replace(WANTED, has_start_order=True))
    assert why == "Sys.Modify on /"
    assert cure.endswith("remove the start order from the VM. On its Proxmox host, run:\n  qm set 107 --delete startup")


@pytest.mark.parametrize("cpu_type", ["custom-lab,flags=+aes", "cputype=custom-lab"])
def test_custom_cpu_model_requires_a_privilege(cpu_type):
    lacks = {"/mapping/cpu/lab": {"Mapping.Use"}, "/nodes": {"Sys.Audit"}}
    assert told(Cluster(lacks), replace(WANTED, cpu_type=cpu_type))[0] == "Mapping.Use on /mapping/cpu/lab"
    assert told(Cluster(lacks, "8.4"), replace(WANTED, cpu_type=cpu_type))[0] == "Sys.Audit on /nodes"
    assert judged(Cluster(lacks), replace(WANTED, cpu_type="x86-64-v2-AES")) == privileges.PrivilegeCheck()


@pytest.mark.parametrize(
    ("rules", "denied"),
    [
        (TagRules("none"), "homelab, homelab-agent, homelab-server, homelab-unfinished, mine"),
        (
            TagRules("existing", frozenset({"a", "homelab", "mine"})),
            "homelab-agent, homelab-server, homelab-unfinished",
        ),
        (TagRules(reserved=frozenset({"mine", "prod"})), "mine"),
    ],
)
def test_tags_that_need_extra_privileges_are_named(rules, denied):
    why, cure = told(Cluster(tags=rules), replace(WANTED, tags=frozenset({"mine"})))
    assert why == f"Sys.Modify on / (needed to set the VM tags {denied})"
    assert cure.endswith("allow all users to set these tags under Datacenter > Options.")


def test_privilege_to_modify_the_cluster_allows_any_tag():
    assert judged(Cluster(tags=TagRules("none"), more={"/": {"Sys.Modify": 1}})) == privileges.PrivilegeCheck()


def test_tags_are_not_judged_where_the_options_are_hidden():
    assert "tags" not in told(Cluster({"/": {"Sys.Audit"}}, tags=TagRules("none")))[0]


def test_unreadable_privileges_are_unknown():
    class Mute(Cluster):
        def granted(self, path, *, node=""):
            raise Unreachable("GET /access/permissions", path + node)

    with pytest.raises(Unreachable):
        judged(Mute())


def test_token_that_cannot_see_the_cluster_gets_all_missing_privileges_for_the_configured_nodes():
    nodes = (
        node_config(),
        node_config(2, disk_storage="tank", bridges=("vmbr9",), image_storage="nas"),
        node_config(3, is_enabled=False, disk_storage="off"),
    )
    config = replace(
        CONFIG, nodes=nodes, api=replace(CONFIG.api, token=TOKEN), k3s=K3sConfig(("192.0.2.9",), None, "", None)
    )
    lacks = {
        "/": {"Sys.Audit"},
        "/nodes/pve1": {"Sys.Audit"},
        "/storage/tank": {"Datastore.AllocateSpace"},
        "/storage/off": {"Datastore.AllocateSpace"},
        "/sdn/zones/localnetwork/vmbr9": {"SDN.Use"},
    }

    refused = privileges.missing_privileges_error(Cluster(lacks), config, FORBIDDEN)

    assert refused.why == (
        "Sys.Audit on /; Datastore.AllocateSpace on /storage/tank; SDN.Use on /sdn/zones/localnetwork/vmbr9"
    )
    assert (refused.cure, refused.status) == (RECIPE, 403)
    assert privileges.missing_privileges_error(Cluster(), config, FORBIDDEN) is FORBIDDEN


@pytest.mark.parametrize(
    ("shown", "hidden", "configured", "preferred", "chosen"),
    [
        ({"fast": {"images"}, "nas": {"iso"}, "local": {"iso"}}, {}, None, "fast", "local"),
        ({"nas": {"import"}, "local": {"iso"}}, {}, None, "local", "nas"),
        ({"nas": {"import"}, "local": {"import"}}, {}, None, "nas", "nas"),
        ({"nas": {"iso"}}, {"local": {"import"}, "fast": {"images"}}, None, "fast", "local"),
        ({"nas": {"iso"}}, {"local": {"import"}, "big": {"import"}}, None, "big", "big"),
        ({}, None, None, "big", "big"),
        ({}, None, None, None, "local"),
        ({}, {}, "isos", "nas", "isos"),
    ],
)
def test_image_goes_to_the_configured_storage(shown, hidden, configured, preferred, chosen):
    """`hidden` lists what only root can see. None means that root is unavailable."""

    def states(content):
        return tuple(
            StorageState(name, "dir", frozenset(kinds), True, True, False, 0) for name, kinds in content.items()
        )

    cluster = Cluster(ssh=NO_SSH if hidden is None else None, storages_are=states({**shown, **(hidden or {})}))
    node = replace(NODE, image_storage=configured, storage=preferred)

    assert privileges.choose_image_storage(cluster, node, states(shown)) == chosen


def test_refusal_stays_as_it_is_without_a_token():
    assert privileges.missing_privileges_error(Cluster({"/": {"Sys.Audit"}}), CONFIG, FORBIDDEN) is FORBIDDEN


def test_refusal_stays_as_it_is_if_the_permissions_cannot_be_read():
    cluster = Cluster()
    cluster.granted = lambda *_, **__: said(Unreachable("pve1", "no answer"))
    config = replace(CONFIG, api=replace(CONFIG.api, token=TOKEN))

    assert privileges.missing_privileges_error(cluster, config, FORBIDDEN) is FORBIDDEN
