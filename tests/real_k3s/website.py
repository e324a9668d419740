"""An app without a volume, which visitors reach through an Ingress at the virtual IP."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from real_k3s.cluster import RealCluster
from real_k3s.downtime import count_failed_s, describe, has_worked_for, polling, resolves, serves_page
from real_k3s.paths import DOWNTIME_REPORT

_SITE = "website.test"
_DNS_PORT = 30053
_RECOVERED_S = 60

# httpd ignores SIGTERM, so it serves until its grace period ends, like an app that shuts down gracefully.
_MANIFEST = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: website}
spec:
  replicas: 2
  strategy: {type: Recreate}
  selector: {matchLabels: {app: website}}
  template:
    metadata: {labels: {app: website}}
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: %(nodes)s}]}]
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: website}}}
      terminationGracePeriodSeconds: 5
      containers:
        - name: website
          image: %(image)s
          command: [sh, -c, "hostname >/tmp/index.html && exec httpd -f -h /tmp"]
          readinessProbe: {httpGet: {path: /, port: 80}, periodSeconds: 2}
---
apiVersion: v1
kind: Service
metadata: {name: website}
spec: {selector: {app: website}, ports: [{port: 80}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: website}
spec:
  rules:
    - host: %(site)s
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: website, port: {number: 80}}}}]}
---
apiVersion: v1
kind: Service
metadata: {name: polled-dns, namespace: kube-system}
spec:
  type: NodePort
  selector: {k8s-app: kube-dns}
  ports: [{port: 53, protocol: UDP, nodePort: %(dns_port)d}]
  trafficDistribution: %(dns_distribution)s
"""


@dataclass(frozen=True)
class Website:
    cluster: RealCluster

    def deploy(self, nodes: Sequence[str]) -> None:
        """Run a pod on two of these nodes, and wait until the site and DNS answer."""
        fields = {"nodes": json.dumps(nodes), "image": self.cluster.find_busybox(), "site": _SITE}
        dns = self.cluster.get("-n", "kube-system", "service", "kube-dns")["spec"]
        fields["dns_distribution"] = json.dumps(dns.get("trafficDistribution"))
        self.cluster.kubectl("apply", "-f-", stdin=_MANIFEST % (fields | {"dns_port": _DNS_PORT}))
        self.cluster.wait_for_rollout("default", "website")
        self.cluster.wait_until(self.works)

    def works(self) -> bool:
        """Ask often enough to reach every pod."""
        return all(self.is_served() and self.is_in_dns() for _ in range(10))

    def is_served(self) -> bool:
        return serves_page(self.cluster.lab.network.virtual, _SITE)

    def is_in_dns(self) -> bool:
        """Ask CoreDNS as a pod on the holder of the virtual IP would. Unlike any pod, that outlasts every VM."""
        return resolves(self.cluster.lab.network.virtual, _DNS_PORT, "website.default.svc.cluster.local")

    @contextmanager
    def measuring(self, event: str, limit_s: float = math.inf) -> Iterator[None]:
        """Poll the site and DNS until the block has ended and both have worked for a minute. Report their downtime."""
        with polling(self.is_served) as pages, polling(self.is_in_dns) as lookups:
            yield
            self.cluster.wait_until(
                lambda: has_worked_for(pages, _RECOVERED_S) and has_worked_for(lookups, _RECOVERED_S)
            )
        load = f"five-minute load {os.getloadavg()[1]:.1f} on {os.cpu_count()} cores"
        result = f"{event} ({load})\n  Ingress: {describe(pages)}\n  DNS: {describe(lookups)}\n"
        with DOWNTIME_REPORT.open("a") as report:
            report.write(result)
        assert max(count_failed_s(pages), count_failed_s(lookups)) <= limit_s, result
