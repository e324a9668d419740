"""Finds settings that newer releases of k3s and Kubernetes refuse to start with. Pure functions.

The tables list what was removed in the first release of each minor version. Sources for the flags and admission
plugins: the release notes of Kubernetes 1.23 to 1.37 (github.com/kubernetes/sig-release). For the flags of k3s itself:
its pull requests 6069, 6574 and 7311, and the release notes of v1.29.0+k3s1. The notes for the first releases of later
minor versions list no removals.
"""

from collections.abc import Iterator, Mapping, Sequence

from homelab.errors import Problem
from homelab.k3s_manager.cluster.server import parse_version
from homelab.k3s_manager.cluster.versions import minor_version_of
from homelab.model import K3sNode

FIRST_KNOWN = "v1.23"
"""The tables do not cover removals in older minor versions."""
COMPONENTS = (
    "kubelet-arg",
    "kube-apiserver-arg",
    "kube-controller-manager-arg",
    "kube-scheduler-arg",
    "kube-proxy-arg",
)
KLOG_FLAGS = (
    "add-dir-header alsologtostderr log-backtrace-at log-dir log-file log-file-max-size logtostderr one-output "
    "skip-headers skip-log-headers stderrthreshold"
)
FLAGS: Mapping[str, Mapping[str, str]] = {
    "v1.23": {
        "kubelet-arg": "experimental-bootstrap-kubeconfig seccomp-profile-root",
        "kube-scheduler-arg": "policy-config-file policy-configmap policy-configmap-namespace use-legacy-policy-config",
    },
    "v1.24": {
        "kubelet-arg": "cni-bin-dir cni-cache-dir cni-conf-dir docker-endpoint "
        "experimental-check-node-capabilities-before-mount experimental-dockershim-root-directory "
        "image-pull-progress-deadline network-plugin network-plugin-mtu non-masquerade-cidr",
        "kube-apiserver-arg": "address deserialization-cache-size experimental-encryption-provider-config "
        "insecure-bind-address insecure-port port target-ram-mb",
        "kube-controller-manager-arg": "address deployment-controller-sync-period port",
        "kube-scheduler-arg": "address port",
    },
    "v1.25": {
        **dict.fromkeys(("no-deploy", "no-flannel", "cluster-secret"), ""),
        "kubelet-arg": "experimental-kernel-memcg-notification",
        "kube-apiserver-arg": "service-account-api-audiences",
        "kube-controller-manager-arg": "deleting-pods-burst deleting-pods-qps "
        "experimental-cluster-signing-duration register-retry-count",
    },
    "v1.26": {"disable-selinux": "", "flannel-backend": "wireguard", **dict.fromkeys(COMPONENTS, KLOG_FLAGS)},
    "v1.27": {
        "flannel-backend": "ipsec",
        "kubelet-arg": "container-runtime master-service-namespace",
        "kube-apiserver-arg": "master-service-namespace",
        "kube-controller-manager-arg": "enable-taint-manager pod-eviction-timeout",
    },
    "v1.28": {"kube-scheduler-arg": "lock-object-name lock-object-namespace"},
    "v1.29": {"multi-cluster-cidr": ""},
    "v1.31": {
        "kubelet-arg": "iptables-drop-bit iptables-masquerade-bit keep-terminated-pod-volumes",
        "kube-controller-manager-arg": "horizontal-pod-autoscaler-downscale-delay "
        "horizontal-pod-autoscaler-upscale-delay volume-host-allow-local-loopback volume-host-cidr-denylist",
        "kube-proxy-arg": "proxy-port-range",
    },
    "v1.32": {"kubelet-arg": "runonce"},
    "v1.33": {"kube-apiserver-arg": "cloud-config cloud-provider"},
    "v1.34": {"kubelet-arg": "cloud-config register-schedulable"},
    "v1.35": {"kubelet-arg": "pod-infra-container-image"},
    "v1.37": {
        "kubelet-arg": "application-metrics-count-limit boot-id-file container-hints containerd "
        "containerd-namespace enable-load-reader event-storage-age-limit event-storage-event-limit "
        "global-housekeeping-interval log-cadvisor-usage machine-id-file storage-driver-buffer-duration "
        "storage-driver-db storage-driver-host storage-driver-password storage-driver-secure storage-driver-table "
        "storage-driver-user",
        "kube-controller-manager-arg": "concurrent-service-syncs",
    },
}
"""The refused arguments or values, by minor version and k3s flag. An empty string means the flag itself is refused."""

FEATURE_GATES: Mapping[str, str] = {
    "v1.23": "AllowInsecureBackendProxy BoundServiceAccountTokenVolume NodeLease ServiceAccountIssuerDiscovery "
    "StartupProbe SupportNodePidsLimit SupportPodPidsLimit",
    "v1.24": "ImmutableEphemeralVolumes NamespaceDefaultLabelName SetHostnameAsFQDN StreamingProxyRedirects "
    "ValidateProxyRedirects WarningHeaders",
    "v1.25": "CSIServiceAccountToken ConfigurableFSGroupPolicy EndpointSlice EndpointSliceNodeName "
    "EndpointSliceProxying GenericEphemeralVolume IPv6DualStack IngressClassNamespacedParams "
    "StorageObjectInUseProtection TTLAfterFinished VolumeSubpath WindowsEndpointSliceProxying",
    "v1.26": "CSIMigrationOpenStack CSIVolumeFSGroupPolicy CSRDuration DefaultPodTopologySpread "
    "DynamicKubeletConfig IndexedJob NonPreemptingPriority PodAffinityNamespaceSelector PodDisruptionBudget "
    "PodOverhead PreferNominatedNode SelectorIndex ServiceLBNodePortControl ServiceLoadBalancerClass SuspendJob",
    "v1.27": "CSIInlineVolume CSIMigration CSIMigrationAWS CSIMigrationAzureDisk ControllerManagerLeaderMigration "
    "DaemonSetUpdateSurge EphemeralContainers ExpandCSIVolumes ExpandInUsePersistentVolumes "
    "ExpandPersistentVolumes IdentifyPodOS LocalStorageCapacityIsolation NetworkPolicyEndPort "
    "StatefulSetMinReadySeconds",
    "v1.28": "AdvancedAuditing CSIMigrationGCE CSIStorageCapacity DelegateFSGroupToCSIDriver DevicePlugins "
    "DisableAcceleratorUsageMetrics DryRun EndpointSliceTerminatingCondition KubeletCredentialProviders "
    "MixedProtocolLBService NetworkPolicyStatus PodHasNetworkCondition PodSecurity ServiceIPStaticSubrange "
    "ServiceInternalTrafficPolicy UserNamespacesStatelessPodsSupport WindowsHostProcessContainers",
    "v1.29": "CSIMigrationvSphere CronJobTimeZone DownwardAPIHugePages GRPCContainerProbe "
    "JobMutableNodeSchedulingDirectives JobTrackingWithFinalizers LegacyServiceAccountTokenNoAutoGeneration "
    "MultiCIDRRangeAllocator OpenAPIV3 ProbeTerminationGracePeriod RetroactiveDefaultStorageClass SeccompDefault "
    "TopologyManager",
    "v1.30": "APISelfSubjectReview CSIMigrationAzureFile ExpandedDNSConfig ExperimentalHostUserNamespaceDefaulting "
    "IPTablesOwnershipCleanup KubeletPodResources KubeletPodResourcesGetAllocatable LegacyServiceAccountTokenTracking "
    "MinimizeIPTablesRestore ProxyTerminatingEndpoints RemoveSelfLink SecurityContextDeny",
    "v1.31": "APIPriorityAndFairness CSIMigrationRBD CSINodeExpandSecret ConsistentHTTPGetHandlers "
    "CustomResourceValidationExpressions DefaultHostNetworkHostPortsInPodTemplates InTreePluginAWSUnregister "
    "InTreePluginAzureDiskUnregister InTreePluginAzureFileUnregister InTreePluginGCEUnregister "
    "InTreePluginOpenStackUnregister InTreePluginRBDUnregister InTreePluginvSphereUnregister JobReadyPods "
    "ReadWriteOncePod ServiceNodePortStaticSubrange SkipReadOnlyValidationGCE",
    "v1.32": "CloudDualStackNodeIPs DRAControlPlaneController HPAContainerMetrics KMSv2 KMSv2KDF "
    "LegacyServiceAccountTokenCleanUp MinDomainsInPodTopologySpread NewVolumeManagerReconstruction "
    "NodeOutOfServiceVolumeDetach PodHostIPs ServerSideApply ServerSideFieldValidation StableLoadBalancerNodeSet "
    "ValidatingAdmissionPolicy ZeroLimitedNominalConcurrencyShares",
    "v1.33": "APIListChunking AdmissionWebhookMatchConditions AggregatedDiscoveryEndpoint AppArmor AppArmorFields "
    "CPUManager DisableCloudProviders DisableKubeletCloudCredentialProviders EfficientWatchResumption "
    "JobPodFailurePolicy KubeProxyDrainingTerminatingNodes PDBUnhealthyPodEvictionPolicy "
    "PersistentVolumeLastPhaseTransitionTime RemainingItemCount VolumeCapacityPriority WatchBookmark",
    "v1.34": "DevicePluginCDIDevices ElasticIndexedJob LegacySidecarContainers PodDisruptionConditions "
    "StatefulSetStartOrdinal",
    "v1.35": "AllowServiceLBStatusOnNonLB ComponentSLIs CronJobsScheduledAnnotation LoadBalancerIPMode PodIndexLabel "
    "ProbeHostPodSecurityStandards SizeMemoryBackedVolumes StatefulSetAutoDeletePVC StrictCostEnforcementForVAP "
    "StrictCostEnforcementForWebhooks UserNamespacesPodSecurityStandards",
    "v1.36": "CSIMigrationPortworx HonorPVReclaimPolicy InPlacePodVerticalScalingAllocatedStatus "
    "InTreePluginPortworxUnregister MemoryManager ServiceTrafficDistribution StructuredAuthorizationConfiguration "
    "TopologyAwareHints WatchFromStorageWithoutResourceVersion",
    "v1.37": "APIServerTracing AnonymousAuthConfigurableEndpoints AnyVolumeDataSource AuthorizeNodeWithSelectors "
    "AuthorizeWithSelectors BtreeWatchCache ConsistentListFromCache GangScheduling JobBackoffLimitPerIndex "
    "JobPodReplacementPolicy JobSuccessPolicy LogarithmicScaleDown OrderedNamespaceDeletion PodLifecycleSleepAction "
    "PodLifecycleSleepActionAllowZero PreventStaticPodAPIReferences RelaxedDNSSearchValidation "
    "ResilientWatchCacheInitialization RetryGenerateName SchedulerQueueingHints SidecarContainers "
    "StreamingCollectionEncodingToJSON StreamingCollectionEncodingToProtobuf StructuredAuthenticationConfiguration "
    "WorkloadAwarePreemption",
}
"""The gates that the minor version before has and this one lacks. Release notes omit many, so do not rely on them.

To add a row, compare the names in test/compatibility_lifecycle/reference/versioned_feature_list.yaml between the two
release branches of github.com/kubernetes/kubernetes. That list is generated from the kube_features.go files, which
also cover older versions. Only the rows up to v1.26 come from the page "Feature Gates (removed)".
"""
ADMISSION_PLUGINS: Mapping[str, str] = {"v1.25": "PodSecurityPolicy", "v1.30": "SecurityContextDeny"}
LIST_ARGUMENTS: Mapping[str, Mapping[str, str]] = {
    "feature-gates": FEATURE_GATES,
    "enable-admission-plugins": ADMISSION_PLUGINS,
    "disable-admission-plugins": ADMISSION_PLUGINS,
}
"""Arguments that take a list of names, with the names that each minor version removed."""


def find_removed_settings(settings: Mapping[str, object], running: str, goal: str) -> tuple[str, ...]:
    """Return the settings, such as `kubelet-arg runonce`, that were removed between releases `running` and `goal`."""
    refused = []
    for minor in sorted({*FLAGS, *FEATURE_GATES}, key=parse_version):
        if parse_version(minor_version_of(running)) < parse_version(minor) <= parse_version(goal):
            refused += [f"{text} (removed in {minor})" for text in _refused_in(minor, settings)]
    return tuple(dict.fromkeys(refused))


def _refused_in(minor: str, settings: Mapping[str, object]) -> Iterator[str]:
    """Yield each flag, argument or name in a list that the settings use, and that this minor version has removed."""
    refused_by_flag = FLAGS.get(minor, {})
    for flag, value in settings.items():
        is_flag_removed = refused_by_flag.get(flag) == ""
        if is_flag_removed and value not in (None, False):
            yield flag

        entries = value if isinstance(value, list) else [value]
        for entry in entries:
            argument, _, argument_value = str(entry).lstrip("-").partition("=")
            if argument in refused_by_flag.get(flag, "").split():
                yield f"{flag} {argument}"
            if flag.endswith("-arg") and argument in LIST_ARGUMENTS:
                names = [item.partition("=")[0].strip() for item in argument_value.split(",")]
                removed = LIST_ARGUMENTS[argument].get(minor, "").split()
                yield from (f"{flag} {argument}={name}" for name in names if name in removed)


def unchecked_minor_versions(running: str, goal: str) -> tuple[str, ...]:
    """Return the minor versions between `running` and `goal` whose removals the tables do not cover."""
    first_covered = parse_version(FIRST_KNOWN)[1]
    last_covered = max(parse_version(version)[1] for version in FEATURE_GATES)
    minors = range(parse_version(running)[1] + 1, parse_version(goal)[1] + 1)
    return tuple(f"v1.{minor}" for minor in minors if not first_covered <= minor <= last_covered)


def check_removed_settings(nodes: Sequence[K3sNode], goal: str) -> tuple[Problem, ...]:
    """Return one problem listing the settings that would keep nodes from starting with `goal`, or none."""
    nodes_by_setting: dict[str, list[str]] = {}
    for node in nodes:
        for setting in find_removed_settings(node.settings or {}, node.version, goal):
            nodes_by_setting.setdefault(setting, []).append(node.name)
    if not nodes_by_setting:
        return ()
    return (
        Problem(
            f"k3s {goal} would not start, because nodes use settings that it no longer supports",
            "; ".join(f"{setting} on {', '.join(names)}" for setting, names in nodes_by_setting.items()),
            "Remove the settings from K3S_SERVER_ARGS or K3S_AGENT_ARGS and run homelab, if they are there.\n"
            "Otherwise, on each node, remove them from /etc/rancher/k3s/config.yaml, its drop-ins in "
            "config.yaml.d, or the systemd unit (see `systemctl cat k3s`). Restart k3s on one node at a time, then run "
            "the upgrade again.",
        ),
    )
