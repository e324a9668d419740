"""Who may import whom, and where network, files and time are: the rooms of the house, held to their doors."""

from __future__ import annotations

import ast
from collections.abc import Callable, Collection, Iterator
from functools import cache
from pathlib import Path

SOURCE = Path(__file__).parents[2] / "src"
EVERYWHERE = frozenset({"errors", "model", "program", "settings", "urls", "workers"})
ANY_ROOM = "any room"

ROOMS: dict[str, frozenset[str]] = {
    "errors": frozenset(),
    "program": frozenset(),
    "process": frozenset(),
    "assembly": frozenset({"program"}),
    "runtime": frozenset({"clock"}),
    "output": frozenset(),
    "steps": frozenset({"model"}),
    "urls": frozenset(),
    "workers": frozenset(),
    "json_text": frozenset(),
    "private_files": frozenset(),
    "settings": frozenset({"errors"}),
    "model": frozenset({"errors", "program", "settings"}),
    "clock": frozenset({"errors"}),
    "help_texts": frozenset(),
    "cli": frozenset({"help_texts", "program", "settings"}),
    "config": frozenset({"errors", "program", "settings", "urls"}),
    "data_disk": EVERYWHERE | {"state"},
    "guards": EVERYWHERE | {"data_disk", "state"},
    "power_history": EVERYWHERE,
    "vm_spec": EVERYWHERE | {"data_disk", "proxmox", "state"},
    "redact": frozenset({"settings"}),
    "plan_text": EVERYWHERE | {"data_disk", "state"},
    "cron_news": EVERYWHERE,
    "report": EVERYWHERE | {"cron_news", "output", "plan_text", "redact", "steps"},
    "remote": frozenset({"errors", "program", "workers"}),
    "download": frozenset({"clock", "errors", "private_files"}),
    "notifications": EVERYWHERE | {"download", "state"},
    "kubeconfigs": frozenset({"errors", "private_files", "settings"}),
    "kubernetes": frozenset({"errors", "kubeconfigs", "settings", "urls"}),
    "proxmox": EVERYWHERE | {"clock", "json_text", "remote"},
    "earlier_versions": EVERYWHERE | {"proxmox"},
    "state": EVERYWHERE | {"clock", "earlier_versions", "json_text", "private_files"},
    "renewal": EVERYWHERE | {"guards", "state"},
    "run_marker": EVERYWHERE | {"clock", "proxmox", "state"},
    "network_validator": EVERYWHERE | {"proxmox"},
    "lost_storage": EVERYWHERE | {"proxmox"},
    "vm_ownership": EVERYWHERE | {"proxmox"},
    "identities": EVERYWHERE | {"clock", "remote", "report", "state"},
    "context": EVERYWHERE
    | {"clock", "config", "identities", "preflight", "proxmox", "remote", "report", "run_marker", "state"},
    "one_at_a_time": EVERYWHERE | {"clock", "context"},
    "unfinished": EVERYWHERE | {"context", "identities", "proxmox", "state"},
    "image_manager": EVERYWHERE | {"clock", "context", "download", "proxmox"},
    "ubuntu": EVERYWHERE
    | {"clock", "context", "data_disk", "earlier_versions", "json_text", "proxmox", "remote", "state", "vm_spec"},
    "k3s_manager": EVERYWHERE
    | {
        "clock",
        "context",
        "download",
        "json_text",
        "kubeconfigs",
        "kubernetes",
        "plan_text",
        "private_files",
        "proxmox",
        "redact",
        "remote",
    }
    | {"data_disk", "earlier_versions", "state", "one_at_a_time", "ubuntu", "vm_spec"},
    "stakes": EVERYWHERE
    | {"context", "data_disk", "guards", "k3s_manager", "power_history", "state", "ubuntu", "vm_spec"},
    "health_checker": EVERYWHERE
    | {
        "context",
        "data_disk",
        "guards",
        "k3s_manager",
        "lost_storage",
        "power_history",
        "proxmox",
        "stakes",
        "state",
        "vm_ownership",
    },
    "preflight": EVERYWHERE
    | {
        "clock",
        "context",
        "data_disk",
        "earlier_versions",
        "image_manager",
        "k3s_manager",
        "network_validator",
        "proxmox",
        "remote",
        "unfinished",
        "vm_spec",
    },
    "vm_manager": EVERYWHERE
    | {"clock", "context", "health_checker", "image_manager", "k3s_manager", "preflight", "proxmox", "state"}
    | {
        "data_disk",
        "earlier_versions",
        "guards",
        "network_validator",
        "stakes",
        "one_at_a_time",
        "ubuntu",
        "unfinished",
    }
    | {"remote", "vm_spec"},
    "backup": EVERYWHERE
    | {
        "clock",
        "config",
        "context",
        "json_text",
        "k3s_manager",
        "private_files",
        "proxmox",
        "remote",
        "state",
        "ubuntu",
    },
    "commands": frozenset({ANY_ROOM}),
    "main": frozenset({ANY_ROOM}),
    "__main__": frozenset({ANY_ROOM}),
}
TIP = frozenset({"commands", "main", "__main__"})

NETWORK = frozenset({"socket", "ssl", "http", "requests", "requests_toolbelt", "urllib3", "paramiko", "proxmoxer"})
FILES = frozenset({"os", "io", "stat", "shutil", "tempfile", "glob", "dotenv", "subprocess"})
TIME = frozenset({"time", "datetime", "asyncio"})
FILE_CALLS = frozenset(
    {"open", "read_text", "read_bytes", "write_text", "write_bytes", "exists", "is_file", "is_dir", "mkdir", "unlink"}
    | {"iterdir", "glob", "stat", "touch", "home", "cwd", "resolve", "expanduser"}
)

# Which of these a room may import; a room that is not named may import none. What files and time there are in the
# network's rooms is keys, images and the deadlines of real sockets.
POWERS: dict[str, frozenset[str]] = {
    "program": FILES,
    "clock": TIME | {"os"},
    "process": FILES,
    "output": FILES,
    "report": FILES,
    "remote": NETWORK | FILES | TIME,
    "download": NETWORK | FILES | TIME,
    "kubernetes": NETWORK | FILES,
    "notifications": NETWORK,
    "proxmox": NETWORK | FILES | TIME,
    "context": FILES,
    "private_files": FILES,
    "commands.demo": FILES,
    "commands.kubeconfig": FILES,
    "commands.destroy.this_machine": FILES,
    "commands.schedule": FILES,
    "commands.schedule.call": FILES,
    "commands.schedule.crontab": FILES,
    "state": FILES | TIME,
    "backup": FILES,
    "config.env_file": FILES,
    "config.files": FILES | {"ssl"},
    "config.saving": FILES,
    "config.sources": FILES,
}
MAY_CALL_FILES = frozenset(
    {
        "program",
        "process",
        "output",
        "cli",
        "private_files",
        "state",
        "backup",
        "remote",
        "download",
        "kubeconfigs",
        "kubernetes",
        "proxmox",
        "context",
        "commands.destroy.api_token",
        "commands.destroy.this_machine",
        "commands.schedule.call",
        "commands.schedule.entries",
        "commands.schedule.launchd",
        "commands.schedule.timer",
        "commands.ssh",
        "config.build",
        "earlier_versions.receiver_files",
        "config.env_file",
        "config.files",
        "config.saving",
        "config.sources",
        "image_manager.signature",
    }
)


def name_of(path: Path) -> str:
    """`k3s_manager.roles` for src/homelab/k3s_manager/roles.py, `` for the package itself."""
    parts = path.relative_to(SOURCE / "homelab").with_suffix("").parts
    return ".".join(part for part in parts if part != "__init__")


GUEST_PROGRAMS = sorted((SOURCE / "homelab" / "guest" / "files").glob("*.py"))
"""These run in a VM, where the rules for homelab's own process do not apply."""
MODULES = {name_of(path): path for path in sorted((SOURCE / "homelab").rglob("*.py")) if path not in GUEST_PROGRAMS}
LAB_FILES = sorted((SOURCE / "pvelab").rglob("*.py"))


@cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


def imports(path: Path) -> Iterator[str]:
    """Every module that a file imports, wherever in the file; `from homelab import x` counts as homelab.x."""
    for node in ast.walk(tree(path)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: imports are absolute"
            module = node.module or ""
            yield from (f"homelab.{alias.name}" for alias in node.names) if module == "homelab" else (module,)


def calls(path: Path) -> Iterator[str]:
    """The last name of everything that a file calls."""
    for node in ast.walk(tree(path)):
        if isinstance(node, ast.Call):
            match node.func:
                case ast.Attribute(attr=name) | ast.Name(id=name):
                    yield name


def uses_of(path: Path, module: str) -> set[str]:
    """What a file takes from an imported module: `sleep` for time.sleep."""
    attributes = (node for node in ast.walk(tree(path)) if isinstance(node, ast.Attribute))
    return {node.attr for node in attributes if isinstance(node.value, ast.Name) and node.value.id == module}


def room_of(module: str) -> str:
    return module.partition(".")[0]


def rooms_used(module: str) -> set[str]:
    return {name.split(".")[1] for name in imports(MODULES[module]) if name.startswith("homelab.")}


def broken(rule: Callable[[str], Collection[str]]) -> dict[str, Collection[str]]:
    """What breaks the rule, by module."""
    return {module: found for module in MODULES if module and (found := rule(module))}


def test_a_room_imports_only_the_rooms_below_it() -> None:
    def too_much(module: str) -> set[str]:
        allowed = ROOMS[room_of(module)] | {room_of(module)}
        return set() if ANY_ROOM in allowed else rooms_used(module) - allowed

    assert broken(too_much) == {}


def test_only_what_puts_the_house_together_knows_what_puts_it_together() -> None:
    assert broken(lambda module: set() if room_of(module) in TIP else rooms_used(module) & TIP) == {}


def test_network_files_and_time_are_only_where_they_belong() -> None:
    def too_much(module: str) -> set[str]:
        powers = POWERS.get(module, POWERS.get(room_of(module), frozenset()))
        return ({room_of(name) for name in imports(MODULES[module])} & (NETWORK | FILES | TIME)) - powers

    assert broken(too_much) == {}


def test_only_rooms_with_files_of_their_own_touch_files() -> None:
    def touched(module: str) -> set[str]:
        may = {module, room_of(module)} & MAY_CALL_FILES
        return set() if may else set(calls(MODULES[module])) & FILE_CALLS

    assert broken(touched) == {}


def test_nobody_prints_past_the_report() -> None:
    assert broken(lambda module: {"print"} & set(calls(MODULES[module]))) == {}


def test_only_the_clock_sleeps_and_tells_the_time() -> None:
    used = broken(lambda module: uses_of(MODULES[module], "time") - {"monotonic"})

    assert used == {"clock": {"sleep", "time"}}


def test_tool_and_lab_do_not_know_each_other() -> None:
    tool_knows = {str(path) for path in MODULES.values() for name in imports(path) if room_of(name) == "pvelab"}
    lab_knows = {str(path) for path in LAB_FILES for name in imports(path) if room_of(name) == "homelab"}

    assert LAB_FILES
    assert (tool_knows, lab_knows) == (set(), set())


def test_programs_for_guests_need_neither_homelab_nor_a_newer_python_than_ubuntu_22_04_has() -> None:
    assert GUEST_PROGRAMS
    for path in GUEST_PROGRAMS:
        ast.parse(path.read_text(), feature_version=(3, 10))
        assert [name for name in imports(path) if room_of(name) == "homelab"] == []


def test_the_lab_does_not_need_its_demo() -> None:
    demo = SOURCE / "pvelab" / "demo"
    needs = {str(path) for path in LAB_FILES for name in imports(path) if name.startswith("pvelab.demo")}

    assert needs
    assert {path for path in needs if not path.startswith(f"{demo}/")} == set()
