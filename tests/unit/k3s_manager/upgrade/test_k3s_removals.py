"""Which settings a newer k3s rejects, for each current and target release."""

import pytest

from homelab.k3s_manager.upgrade.removed_flags import find_removed_settings, unchecked_minor_versions

LATE = "v1.30.14+k3s1"
KUBELET = {"kubelet-arg": ["max-pods=200", "pod-infra-container-image=pause:3.9", "--boot-id-file=/run/id"]}


@pytest.mark.parametrize(
    ("settings", "running", "goal", "refused"),
    [
        (KUBELET, "v1.33.5+k3s1", "v1.34.9+k3s1", ()),
        (KUBELET, "v1.34.9+k3s1", "v1.35.0+k3s1", ("kubelet-arg pod-infra-container-image (removed in v1.35)",)),
        (KUBELET, "v1.35.0+k3s1", "v1.36.3+k3s1", ()),
        (
            *(KUBELET, "v1.33.5+k3s1", "v1.37.1+k3s1"),
            (
                "kubelet-arg pod-infra-container-image (removed in v1.35)",
                "kubelet-arg boot-id-file (removed in v1.37)",
            ),
        ),
        (
            *({"kubelet-arg": ["feature-gates=NodeSwap=true,CPUManager=true"]}, "v1.32.9+k3s1", "v1.33.5+k3s1"),
            ("kubelet-arg feature-gates=CPUManager (removed in v1.33)",),
        ),
        (
            *({"kube-apiserver-arg": "cloud-provider=external"}, "v1.31.1+k3s1", "v1.33.5+k3s1"),
            ("kube-apiserver-arg cloud-provider (removed in v1.33)",),
        ),
        ({"kubelet-arg": ["cloud-provider=external"]}, "v1.31.1+k3s1", "v1.37.1+k3s1", ()),
        (
            *({"kube-controller-manager-arg": ["pod-eviction-timeout=30s", "address=0.0.0.0"]}, "v1.23.6+k3s1", LATE),
            (
                "kube-controller-manager-arg address (removed in v1.24)",
                "kube-controller-manager-arg pod-eviction-timeout (removed in v1.27)",
            ),
        ),
        (
            *(
                {"kube-apiserver-arg": "enable-admission-plugins=NodeRestriction,PodSecurityPolicy"},
                "v1.24.3+k3s1",
                LATE,
            ),
            ("kube-apiserver-arg enable-admission-plugins=PodSecurityPolicy (removed in v1.25)",),
        ),
        (
            *({"kube-apiserver-arg": "feature-gates=RemoveSelfLink=true"}, "v1.27.2+k3s1", LATE),
            ("kube-apiserver-arg feature-gates=RemoveSelfLink (removed in v1.30)",),
        ),
        ({"kubelet-arg": ["address=0.0.0.0", "container-runtime-endpoint=unix:///a"]}, "v1.22.5+k3s1", LATE, ()),
        (
            *({"kube-scheduler-arg": "feature-gates=SchedulerQueueingHints=true"}, "v1.36.3+k3s1", "v1.37.1+k3s1"),
            ("kube-scheduler-arg feature-gates=SchedulerQueueingHints (removed in v1.37)",),
        ),
        ({"kube-apiserver-arg": "feature-gates=ComponentSLIs=true"}, LATE, "v1.34.9+k3s1", ()),
        ({"no-deploy": "traefik"}, "v1.24.17+k3s1", "v1.25.0+k3s1", ("no-deploy (removed in v1.25)",)),
        ({"no-flannel": False}, "v1.24.17+k3s1", "v1.25.0+k3s1", ()),
        ({"flannel-backend": "wireguard-native"}, "v1.24.17+k3s1", "v1.27.2+k3s1", ()),
        (
            *({"flannel-backend": "wireguard"}, "v1.24.17+k3s1", "v1.27.2+k3s1"),
            ("flannel-backend wireguard (removed in v1.26)",),
        ),
    ],
)
def test_settings_that_were_removed_on_the_way_are_named(settings, running, goal, refused):
    assert find_removed_settings(settings, running, goal) == refused


@pytest.mark.parametrize(
    ("running", "goal", "lines"),
    [
        ("v1.20.4+k3s1", LATE, ("v1.21", "v1.22")),
        ("v1.22.5+k3s1", "v1.37.1+k3s1", ()),
        ("v1.36.3+k3s1", "v1.38.0+k3s1", ("v1.38",)),
        ("v1.38.0+k3s1", "v1.38.2+k3s1", ()),
    ],
)
def test_minor_versions_with_unknown_removals_are_named(running, goal, lines):
    assert unchecked_minor_versions(running, goal) == lines
