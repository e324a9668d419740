"""A watch of the Kubernetes API, as `kubectl rollout status` keeps one open."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import NamedTuple

from pvelab.kubernetes.kube_objects import Document, ObjectStore, has_fields


class Watched(NamedTuple):
    """Objects of one kind; `namespace` is None for all, `selector` a field selector."""

    plural: str
    namespace: str | None
    selector: str


async def events(store: ObjectStore, watched: Watched, version: int) -> AsyncGenerator[Document]:
    """Yield an event for each object that has changed since this version, and then for each later change."""
    waiting: asyncio.Queue[Document] = asyncio.Queue()

    def note(event: str, plural: str, document: Document) -> None:
        is_near = plural == watched.plural and watched.namespace in (None, document["metadata"]["namespace"])
        if is_near and has_fields(document, watched.selector):
            waiting.put_nowait({"type": event, "object": document})

    for document in store.list(*watched):
        if int(document["metadata"]["resourceVersion"]) > version:
            note("MODIFIED", watched.plural, document)
    store.listeners.append(note)
    try:
        while True:
            yield await waiting.get()
    finally:
        store.listeners.remove(note)
