"""Reads the Deployment that `kubectl create deployment` sends as protobuf, as it does from version 1.32 on.

Source: Kubernetes, k8s.io/api/apps/v1/generated.proto and k8s.io/apimachinery/pkg/runtime/generated.proto.
"""

from __future__ import annotations

from collections.abc import Iterator

from pvelab.kubernetes.kube_objects import Document

CONTENT_TYPE = "application/vnd.kubernetes.protobuf"
_MAGIC = b"k8s\0"
_VARINT, _WITH_LENGTH = 0, 2


def deployment_in(body: bytes) -> Document:
    """Its name, labels, replicas, selector and containers, as in JSON. Raises ValueError."""
    if not body.startswith(_MAGIC):
        raise ValueError("it does not begin with the protobuf prefix")
    deployment = _Message(body.removeprefix(_MAGIC)).part(2)
    metadata, spec = deployment.part(1), deployment.part(2)
    template = spec.part(3)
    containers = [{"name": one.text(1), "image": one.text(2)} for one in template.part(2).parts(2)]
    return {
        "metadata": {"name": metadata.text(1), "labels": metadata.texts(11)},
        "spec": {
            "replicas": spec.number(1, default=1),
            "selector": {"matchLabels": spec.part(2).texts(1)},
            "template": {"metadata": {"labels": template.part(1).texts(11)}, "spec": {"containers": containers}},
        },
    }


class _Message:
    """The fields of a message, by their numbers."""

    def __init__(self, data: bytes) -> None:
        self._fields = list(_fields(data))

    def number(self, field: int, default: int) -> int:
        return next((value for at, value in self._fields if at == field and isinstance(value, int)), default)

    def text(self, field: int) -> str:
        return b"".join(self._bytes(field)).decode()

    def texts(self, field: int) -> dict[str, str]:
        """A map of strings."""
        return {entry.text(1): entry.text(2) for entry in self.parts(field)}

    def part(self, field: int) -> _Message:
        return _Message(b"".join(self._bytes(field)))

    def parts(self, field: int) -> list[_Message]:
        return list(map(_Message, self._bytes(field)))

    def _bytes(self, field: int) -> list[bytes]:
        return [value for at, value in self._fields if at == field and isinstance(value, bytes)]


def _fields(data: bytes) -> Iterator[tuple[int, int | bytes]]:
    while data:
        tag, data = _varint(data)
        value, data = _varint(data)
        if tag & 7 == _VARINT:
            yield tag >> 3, value
        elif tag & 7 == _WITH_LENGTH and value <= len(data):
            yield tag >> 3, data[:value]
            data = data[value:]
        else:
            raise ValueError(f"field {tag >> 3} cannot be read")


def _varint(data: bytes) -> tuple[int, bytes]:
    """The number at the beginning, and the rest."""
    for end, byte in enumerate(data, start=1):
        if byte < 0x80:
            return sum((one & 0x7F) << 7 * at for at, one in enumerate(data[:end])), data[end:]
    raise ValueError("it ends within a number")
