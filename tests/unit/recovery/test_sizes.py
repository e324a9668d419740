"""What has to shrink when VMs come back on pve2, which has 4 threads and 16 GiB."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import Unreachable
from homelab.model import GIB, MIB, VmConfig, VmRow, VmSize
from homelab.planning.options.option_rules import with_edits
from homelab.recovery.sizes import Arrival, fit_to_hosts
from homelab.vm_manager.preflight import vm_config
from unit.builders import HOST, node_config, vm
from unit.contexts import context

SMALL = HOST._replace(threads=4, memory_total_bytes=16 * GIB)


def fit(*arrivals, guest_mib=8192, free_mib=15_000, name="guest"):
    pve = Mock(Proxmox, listed_vms=[VmRow(107, "pve2", name, memory_bytes=8 * GIB)])
    pve.host.return_value = SMALL._replace(memory_free_bytes=free_mib * MIB)
    pve.cluster_vms.return_value = pve.listed_vms
    pve.autostart_memory_bytes.return_value = guest_mib * MIB
    return fit_to_hosts(context(pve), arrivals)


def copy(number=1, host="pve2", **values):
    return Arrival(node_config(number), host, VmConfig({"cores": "2", "memory": "4096", **values}))


def ratio(share):
    return {"memory_ratio": share, "stated": (("MEMORY_RATIO", str(share)),)}


@pytest.mark.parametrize(
    ("values", "options"),
    [
        ({"cores": "4", "memory": "6144"}, {}),
        ({"memory": "5000", "balloon": "0"}, {}),
        ({"memory": "1024"}, {}),
        ({"memory": "current=8192"}, {"memory": "6144"}),
        ({"memory": "16384", "balloon": "8192"}, {"memory": "6144", "balloon": "6144"}),
        ({"cores": "9"}, {"cores": "4"}),
        ({"cores": "3", "sockets": "2", "vcpus": "5"}, {"cores": "2", "vcpus": "4"}),
        ({"cores": "1", "sockets": "8"}, {"sockets": "4"}),
    ],
    ids=str,
)
def test_copy_shrinks_only_as_far_as_it_must_and_then_passes_the_checks_of_a_rebuild(values, options):
    arrival = copy(**values)

    result = fit(arrival)

    assert (result.options, result.edits) == ({"k3s-vm-pve1": options}, {})
    after = vm(with_edits(arrival.config, options).values)
    size = VmSize(after.config.cores, after.config.memory_bytes // MIB, 0)
    vm_config.check_sockets(arrival.block, after, size, SMALL)
    vm_config.check_vcpus(arrival.block, after, size)
    vm_config.check_balloon(arrival.block, after, size)


@pytest.mark.parametrize("config", [copy().config, VmConfig({})], ids=["copy", "empty VM"])
@pytest.mark.parametrize(
    ("settings", "edits"),
    [
        pytest.param({"cores": 8, "memory_mib": 16_384}, {"VM_CORES_1": "4", "VM_MEMORY_1": "6G"}, id="too large"),
        pytest.param({"cores": 4, "memory_mib": 6144}, {}, id="fixed size fits"),
        pytest.param(ratio(0.8), {}, id="a run limits a large ratio itself"),
        pytest.param(ratio(0.1), {"MEMORY_RATIO_1": ""}, id="ratio is too small here"),
    ],
)
def test_env_is_edited_only_if_a_run_could_not_apply_it_on_the_new_host(config, settings, edits):
    assert fit(Arrival(node_config(**settings), "pve2", config)).edits == edits


def test_copy_leaves_room_for_an_empty_vm_on_its_own_host_only():
    result = fit(copy(memory="8192"), Arrival(node_config(3, **ratio(0.5)), "pve2"), copy(4, "pve5", memory="8192"))

    assert result.options == {"k3s-vm-pve1": {"memory": "3072"}, "k3s-vm-pve3": {}, "k3s-vm-pve4": {}}
    assert result.cautions == ["On pve2, k3s-vm-pve1 gets 3 GiB of memory instead of 8 GiB."]


@pytest.mark.parametrize("free_mib", [5130, 5300])
def test_memory_that_the_host_uses_counts_but_its_small_changes_do_not(free_mib):
    assert fit(copy(), free_mib=free_mib).options == {"k3s-vm-pve1": {"memory": "3072"}}


@pytest.mark.parametrize(("name", "options"), [("K3s-vm-pve1", {"memory": "6144"}), ("guest", {})])
def test_stopped_vm_that_does_not_start_at_boot_keeps_its_memory_only_if_it_is_in_env(name, options):
    assert fit(copy(3, memory="8192"), guest_mib=0, name=name).options == {"k3s-vm-pve3": options}


@pytest.mark.parametrize(
    ("memory", "others", "options"),
    [
        pytest.param("12288", [], {}, id="it fitted before"),
        pytest.param("32768", [], {"memory": "14336"}, id="the host was replaced by a smaller one"),
        pytest.param("12288", [copy(3, memory="2048")], {"memory": "3840"}, id="a VM from another host arrives too"),
    ],
)
def test_copy_on_its_own_host_does_not_shrink_for_the_guests_that_it_ran_beside(memory, others, options):
    result = fit(copy(memory=memory)._replace(is_home=True), *others, free_mib=8000)

    assert result.options["k3s-vm-pve1"] == options


def test_empty_vm_that_the_steps_delete_makes_room():
    arrival = copy(memory="8192")._replace(stand_in=vm(node="pve2", memory_bytes=8 * GIB))

    assert fit(arrival, free_mib=7000).options == {"k3s-vm-pve1": {}}


def test_copy_that_fits_at_no_size_gets_the_smallest_one_and_a_caution():
    result = fit(copy(), guest_mib=13_312)

    assert result.options == {"k3s-vm-pve1": {"memory": "2048"}}
    assert result.cautions[0].startswith("pve2 does not have enough memory for these steps: 2 GiB are needed for")
    assert "only 1 GiB of 16 GiB" in result.cautions[0]


def test_host_that_cannot_be_read_is_not_taken_to_be_large_enough():
    pve = Mock(Proxmox, **{"host.side_effect": Unreachable("pve2", "no route")})

    options, edits, (caution,) = fit_to_hosts(context(pve), [copy()])

    assert (options, edits) == ({}, {})
    assert caution.startswith("Check that pve2 has enough cores and memory")
