"""An app's volume with one file, which shows that a repair keeps data and that a backup brings it back."""

from __future__ import annotations

import json
import shlex

from pvelab.demo.stage import Stage

NAME = "notes"
CONTENT = "irreplaceable"
_MANIFEST = """\
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {name}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 1Mi
---
apiVersion: v1
kind: Pod
metadata:
  name: {name}
spec:
  restartPolicy: OnFailure
  nodeSelector:
    kubernetes.io/hostname: {server}
  containers:
    - name: writer
      image: busybox
      command: [sh, -c, "echo {content} > /data/note.txt && sync"]
      volumeMounts:
        - name: data
          mountPath: /data
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: {name}
"""
_WEB_SERVER = """\
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {name}
spec:
  selector:
    matchLabels:
      app: {name}
  template:
    metadata:
      labels:
        app: {name}
    spec:
      containers:
        - name: web
          image: busybox
          command: [httpd, -f, -h, /data]
          volumeMounts:
            - name: data
              mountPath: /data
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: {name}
"""


def format_app(name: str, server: str) -> str:
    """Return the manifests of a claim, a pod that writes CONTENT into it once, and a Deployment that serves it."""
    return (_MANIFEST + _WEB_SERVER).format(name=name, server=server, content=CONTENT)


def write_file(stage: Stage, server: str, *, is_served: bool = False) -> str:
    """Let a pod write CONTENT into a new volume on a k3s server, and return the file's path in that VM."""

    def is_written() -> bool:
        pod = json.loads(stage.lab.shell(server, f"kubectl get pod {NAME} -o json"))
        return bool(pod["status"]["phase"] == "Succeeded")

    manifest = format_app(NAME, server) if is_served else _MANIFEST.format(name=NAME, server=server, content=CONTENT)
    stage.lab.shell(server, f"echo {shlex.quote(manifest)} | kubectl create -f -")
    stage.wait_until(is_written, f'the pod wrote "{CONTENT}" to note.txt')
    (volume,) = json.loads(stage.lab.shell(server, "kubectl get persistentvolumes -o json"))["items"]
    return f"{volume['spec']['local']['path']}/note.txt"
