"""Emulator setups that differ from the default one."""

from dataclasses import replace

from pvelab.spec import LabSpec


def with_imports(spec: LabSpec) -> LabSpec:
    """An admin has let the storage `local` take images to import, so that the API alone can make a VM.

    Over SSH, and in the lab's default home, root imports them from the ISO images.
    """
    nodes = tuple(
        replace(
            node,
            storages=tuple(
                replace(one, content=(*one.content, "import")) if one.name == "local" else one for one in node.storages
            ),
        )
        for node in spec.nodes
    )
    return replace(spec, nodes=nodes)
