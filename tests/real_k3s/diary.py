"""The app of the scenarios. It adds a line to a file in its volume at every start, and serves that file."""

from __future__ import annotations

from dataclasses import dataclass

from real_k3s.cluster import RealCluster, is_ready
from real_k3s.lab import Unavailable

_MANIFEST = """
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: diary}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Service
metadata: {name: diary}
spec: {selector: {app: diary}, ports: [{port: 80}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: diary}
spec:
  selector: {matchLabels: {app: diary}}
  template:
    metadata: {labels: {app: diary}}
    spec:
      nodeSelector: {kubernetes.io/hostname: WRITER}
      terminationGracePeriodSeconds: 1
      volumes: [{name: diary, persistentVolumeClaim: {claimName: diary}}]
      containers:
        - name: diary
          image: IMAGE
          command: [sh, -c, "cat /proc/sys/kernel/random/uuid >>/diary/starts && sync /diary && httpd -f -h /diary"]
          volumeMounts: [{name: diary, mountPath: /diary}]
          readinessProbe: {httpGet: {path: /starts, port: 80}, periodSeconds: 2}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: reader}
spec:
  selector: {matchLabels: {app: reader}}
  template:
    metadata: {labels: {app: reader}}
    spec:
      nodeSelector: {kubernetes.io/hostname: READER}
      terminationGracePeriodSeconds: 1
      containers: [{name: reader, image: IMAGE, command: [sleep, "86400"]}]
"""


@dataclass(frozen=True)
class Diary:
    cluster: RealCluster

    def deploy(self, *, writer: str, reader: str) -> None:
        """Put the volume on one node, and a pod that reads it on another. Wait until it can be read."""
        manifest = _MANIFEST.replace("WRITER", writer).replace("READER", reader)
        self.cluster.kubectl("apply", "-f-", stdin=manifest.replace("IMAGE", self.cluster.find_busybox()))
        self.read()

    def fetch(self) -> list[str]:
        """Ask the service by its name, which takes DNS, kube-proxy and flannel. Raises Unavailable."""
        readers = [pod for pod in self.cluster.get("pods", "-l", "app=reader")["items"] if is_ready(pod)]
        if not readers:
            raise Unavailable("the reader is not running")
        request = ("timeout", "8", "wget", "-qO-", "http://diary/starts")
        return self.cluster.kubectl("exec", readers[0]["metadata"]["name"], "--", *request).split()

    def read(self) -> list[str]:
        """Wait until the service answers, and return the lines."""
        lines: list[str] = []
        self.cluster.wait_until(lambda: lines.extend(self.fetch()) or lines)
        return lines

    def continues(self, earlier: list[str]) -> bool:
        """Wait until the app has started again, and return whether its volume still has the earlier lines."""
        self.cluster.wait_until(lambda: self.fetch() != earlier)
        return self.read()[: len(earlier)] == earlier
