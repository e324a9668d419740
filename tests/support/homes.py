"""Emulator setups that differ from the default one."""

from dataclasses import replace

from pvelab.spec import LabSpec


def with_imports(spec: LabSpec) -> LabSpec:
    """Allow import content on the `local` storage, so that a VM can be created through the API alone.

    Over SSH, and in the emulator's default setup, root imports the image from the ISO directory.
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
