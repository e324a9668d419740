"""An app that commits to a SQLite database in its volume all the time. Its pod borrows the guest's Python."""

from __future__ import annotations

import json
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from real_k3s.cluster import FIRST, RealCluster, is_ready

CLAIM = "default/ledger"
_RECEIPTS = "/run/ledger-receipts"
_LIBRARIES = "/usr/lib/x86_64-linux-gnu"
_PYTHON = [f"{_LIBRARIES}/ld-linux-x86-64.so.2", "--library-path", _LIBRARIES, "/usr/bin/python3"]
_MANIFEST = """
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: ledger}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: ledger}
spec:
  selector: {matchLabels: {app: ledger}}
  strategy: {type: Recreate}
  template:
    metadata: {labels: {app: ledger}}
    spec:
      volumes:
        - {name: ledger, persistentVolumeClaim: {claimName: ledger}}
        - {name: receipts, hostPath: {path: RECEIPTS, type: DirectoryOrCreate}}
        - {name: usr, hostPath: {path: /usr}}
      containers:
        - name: ledger
          image: IMAGE
          command: COMMAND
          volumeMounts:
            - {name: ledger, mountPath: /ledger}
            - {name: receipts, mountPath: /receipts}
            - {name: usr, mountPath: /usr, readOnly: true}
"""
_READER = """
import json, sqlite3, sys
database = sqlite3.connect(f"file:{sys.argv[1]}/ledger.db?mode=rw", uri=True)
verdict = database.execute("pragma integrity_check").fetchall()
assert verdict == [("ok",)], verdict
print(json.dumps(database.execute("select pod, time_ns from entries order by rowid").fetchall()))
"""


class Row(NamedTuple):
    pod: str
    time_ns: int


@dataclass(frozen=True)
class Ledger:
    """It needs a cluster of one node."""

    cluster: RealCluster

    def deploy(self) -> None:
        command = json.dumps([*_PYTHON, "-c", Path(__file__).with_name("ledger_app.py").read_text()])
        manifest = _MANIFEST.replace("RECEIPTS", _RECEIPTS).replace("IMAGE", self.cluster.find_busybox())
        self.cluster.kubectl("apply", "-f-", stdin=manifest.replace("COMMAND", command))
        self.cluster.wait_for_rollout("default", "ledger")

    def find_pod(self) -> str:
        """Return the name of its only pod, which has to be Ready."""
        (pod,) = self.cluster.get("pods", "-l", "app=ledger")["items"]
        assert is_ready(pod), pod["status"]
        return pod["metadata"]["name"]

    def find_directory(self) -> str:
        return self.cluster.get("pv", self.cluster.get("pvc", "ledger")["spec"]["volumeName"])["spec"]["local"]["path"]

    def list_committed(self, pod: str) -> list[Row]:
        """Return the rows whose commit the pod has seen succeed."""
        text = self.cluster.shell(FIRST, f"touch {_RECEIPTS}/{pod}; cat {_RECEIPTS}/{pod}")
        return [Row(pod, int(line)) for line in text.split()]

    def wait_for_commits(self, pod: str) -> list[Row]:
        """Wait until the pod has committed more rows, and return all of them."""
        count = len(self.list_committed(pod))
        self.cluster.wait_until(lambda: len(self.list_committed(pod)) > count + 10)
        return self.list_committed(pod)

    def read(self, directory: str) -> list[Row]:
        """Return the rows of the database in a directory of the guest. It has to pass SQLite's integrity check."""
        text = self.cluster.shell(FIRST, shlex.join(["python3", "-c", _READER, directory]))
        return [Row(*row) for row in json.loads(text)]
