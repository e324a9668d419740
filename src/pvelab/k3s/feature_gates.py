"""The feature gates with which a component of Kubernetes refuses to start. It accepts any other name.

Source: Kubernetes, versioned_feature_list.yaml and component-base/featuregate/feature_gate.go.
"""

from __future__ import annotations

from collections.abc import Sequence

from pvelab.k3s.release import kubernetes_minor

_SINCE = (1, 37)
REMOVED = (
    *("APIServerTracing", "AnonymousAuthConfigurableEndpoints", "AnyVolumeDataSource", "AuthorizeNodeWithSelectors"),
    *("AuthorizeWithSelectors", "BtreeWatchCache", "ConsistentListFromCache", "GangScheduling"),
    *("JobBackoffLimitPerIndex", "JobPodReplacementPolicy", "JobSuccessPolicy", "LogarithmicScaleDown"),
    *("OrderedNamespaceDeletion", "PodLifecycleSleepAction", "PodLifecycleSleepActionAllowZero"),
    *("PreventStaticPodAPIReferences", "RelaxedDNSSearchValidation", "ResilientWatchCacheInitialization"),
    *("RetryGenerateName", "SchedulerQueueingHints", "SidecarContainers", "StreamingCollectionEncodingToJSON"),
    *("StreamingCollectionEncodingToProtobuf", "StructuredAuthenticationConfiguration", "WorkloadAwarePreemption"),
)
_LOCKED_ON = ("HostnameOverride", "RelaxedServiceNameValidation")
"""Two of the gates that can no longer be turned off."""


def find_refusal(arguments: Sequence[str], version: str) -> str:
    """Return the error of a component that has these arguments in this release, or "" if it accepts their gates."""
    if kubernetes_minor(version) < _SINCE:
        return ""
    for argument in arguments:
        flag, _, gates = argument.lstrip("-").partition("=")
        for gate in gates.split(",") if flag == "feature-gates" else ():
            name, _, value = gate.strip().partition("=")
            if name in REMOVED:
                return f"unrecognized feature gate: {name}"
            if name in _LOCKED_ON and value == "false":
                return f"cannot set feature gate {name} to false, feature is locked to true"
    return ""
