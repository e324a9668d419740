"""The framework for Proxmox VE's command line tools: their API calls, output and exit codes."""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from errno import ECONNREFUSED
from typing import Any

from pvelab.network.machines import Command, Process
from pvelab.proxmox import schema
from pvelab.proxmox.api import INVALID_PARAMETERS, Api
from pvelab.proxmox.commands.options import Properties, UsageRefused, Words, place_arguments, read_options
from pvelab.proxmox.responses import ROOT_SSH, Answer, ApiError, WarningLine
from pvelab.proxmox.state import Node, Task

FAILED = 255
POLL_S = 0.5
LONGEST_NAME = 3
"""Words in the name of a command, as `user token add`."""
FORMAT_OPTIONS: Properties = {
    "output-format": {"type": "string", "enum": ["text", "json", "json-pretty", "yaml"], "optional": 1},
}
WIDE_CHARACTER = "Wide character in die at /usr/share/perl5/PVE/RESTHandler.pm line 1131."
"""Perl's own warning before an error text with characters beyond Latin 1."""
_EXIT_CODES = (
    (re.compile(r"Configuration file '.*' does not exist"), 2),
    (re.compile(r"unable to find configuration file for VM \d+ on node"), 2),
    (re.compile(r"VM \d+ is running - destroy failed"), 25),
    (re.compile(r"VM \d+ (is )?not running"), 2),
    (re.compile(r"(can't open|unable to open file) '"), 2),
    (re.compile(r"disk image '.*' already exists"), 25),
    (re.compile(r"lvcreate '.*' error:"), 5),
    (re.compile(r"zfs error: "), 1),
    (re.compile(r"Agent error:"), 29),
    (re.compile(r"cowardly refusing"), 39),
)
"""Where an errno is left over from what failed, it becomes the exit code; all else ends in 255."""


@dataclass(slots=True)
class Invocation:
    """One run of a command: the process, the node it runs on, the parameters read from its words."""

    api: Api
    node: Node
    process: Process
    entry: Entry
    words: Words = field(default_factory=Words)

    @property
    def params(self) -> dict[str, str]:
        """The parameters by name, positional ones among them."""
        return self.words.params

    async def call(self, method: str, path: str, params: Mapping[str, str] | None = None) -> Answer:
        """Call the API as root of this node and print what it printed. Raises ApiError."""
        try:
            answer = await self.api.call(method, path, params or {}, ROOT_SSH, self.node.hostname)
        except ApiError as refusal:
            self.show(refusal.log)
            raise
        self.show(answer.log)
        return answer

    async def call_own(self) -> Answer:
        """Make the command's API call, filling path parameters into the path. Raises ApiError."""
        named = {**self.params, "node": self.node.hostname}
        in_path = re.findall(r"\{(\w+)\}", self.entry.path)
        params = {name: value for name, value in self.params.items() if name not in in_path}
        return await self.call(self.entry.method, self.entry.path.format_map(named), params)

    async def get(self, path: str, **params: str) -> Any:
        """The data of a GET about the VM that the command names. Raises ApiError."""
        return (await self.call("GET", self.vm_path(path), params)).data

    async def follow(self, upid: str) -> Task:
        """Wait for a task and print its output as it comes; the text of a failure goes to standard error."""
        task = self.api.world.tasks[upid]
        shown = 0
        while task.is_running:
            shown += self.show(task.log[shown:])
            await self.process.flush()
            await self.node.clock.sleep(POLL_S)
        last = -1 if task.exitstatus == "OK" or task.log[-2:-1] != [""] else -2
        self.show(task.log[shown:last])
        if task.exitstatus != "OK":
            self.process.print_error(task.exitstatus or "")
        return task

    def show(self, lines: Any) -> int:
        """Print lines, and return their number."""
        for line in lines:
            if isinstance(line, WarningLine):
                self.process.print_error(line)
            else:
                self.process.print(line)
        return len(lines)

    def vm_path(self, rest: str = "") -> str:
        """The API's path of the VM that the command names."""
        return f"/nodes/{self.node.hostname}/qemu/{self.params['vmid']}{rest}"


async def call_api(run: Invocation, *, tells_failure: bool = True) -> int:
    """Run a command that is one API call: what it returns is a task to follow, or nothing to show."""
    answer = await run.call_own()
    if not is_upid(answer.data):
        return 0
    task = await run.follow(answer.data)
    return FAILED if task.exitstatus != "OK" and tells_failure else 0


async def call_ignoring_task_failure(run: Invocation) -> int:
    """Run an API call that exits with 0 even if its task fails. resize and template lack the hook that reports it."""
    return await call_api(run, tells_failure=False)


async def call_and_show(run: Invocation) -> int:
    """Run an API call whose answer is printed."""
    form = run.params.pop("output-format", "")
    show_data(run.process, (await run.call_own()).data, form)
    return 0


@dataclass(frozen=True, slots=True)
class Entry:
    """One command of a tool. `method` and `path` name the API method whose parameters it takes, beside its `options`.

    Those `asked_later` are passwords, which may stand without a value.
    """

    usage: str
    method: str = ""
    path: str = ""
    run: Callable[[Invocation], Awaitable[int]] = call_api
    options: Properties = field(default_factory=dict)
    asked_later: frozenset[str] = frozenset()

    @property
    def name(self) -> str:
        """Its words without the tool's, as `user token add`."""
        return re.split(r" +[<\[]| --", self.usage)[0].strip().partition(" ")[2]

    @property
    def arguments(self) -> list[str]:
        """The positional arguments, in order."""
        return re.findall(r"(?<!\[)<([\w-]+)>", self.usage.partition(" --")[0])

    @property
    def optional_argument(self) -> str:
        """The optional last positional argument."""
        found = re.search(r"\[<([\w-]+)>\]", self.usage)
        return found[1] if found and found[1] != "extra-args" else ""

    def takes(self, release: str) -> Properties:
        """The named parameters."""
        published = schema.load(release).properties(self.path, self.method) if self.method else {}
        return {name: one for name, one in {**published, **self.options}.items() if name != "node"}


def tool_command(tool: str, entries: tuple[Entry, ...], aliases: Mapping[str, str], api: Api, node: Node) -> Command:
    """A tool as a command of a node; `aliases` are older names of its commands."""
    by_name = {entry.name: entry for entry in entries}
    by_name |= {alias: by_name[name] for alias, name in aliases.items()}

    async def run(process: Process) -> int:
        refused = may_run(node, process)
        if refused:
            return refused
        words = process.argv[1:]
        for length in range(LONGEST_NAME, 0, -1):
            entry = by_name.get(" ".join(words[:length]))
            if entry:
                return await _run_entry(Invocation(api, node, process, entry), words[length:])
        process.print_error(f"ERROR: unknown command '{' '.join([tool, *words[:1]])}'")
        return FAILED

    return run


def single_command(entry: Entry, api: Api, node: Node) -> Command:
    """A tool that is one command."""

    async def run(process: Process) -> int:
        return may_run(node, process) or await _run_entry(Invocation(api, node, process, entry), process.argv[1:])

    return run


async def _run_entry(invocation: Invocation, words: list[str]) -> int:
    """Parse and validate the arguments, run the command, and return its exit code."""
    process, entry = invocation.process, invocation.entry
    try:
        invocation.words = read_options(words, entry.takes(invocation.api.world.profile.release), entry.asked_later)
        place_arguments(invocation.words, entry.arguments, entry.optional_argument)
        verify(entry.options, invocation.params, is_whole=not entry.method)
        return await entry.run(invocation)
    except UsageRefused as refused:
        return print_usage_error(process, refused, entry.usage)
    except ApiError as refusal:
        return print_error(process, refusal, entry.usage)


def verify(options: Properties, params: Mapping[str, str], *, is_whole: bool = False) -> None:
    """Verify what no API method verifies. Raises ApiError."""
    errors = schema.verify(options, params if is_whole else {key: params[key] for key in options if key in params})
    if errors:
        raise ApiError(400, INVALID_PARAMETERS, errors)


def may_run(node: Node, process: Process) -> int:
    """0, or the exit code of a tool that cannot run: not for this user, or without the cluster file system."""
    if process.user != "root":
        process.print_error("please run as root")
        return FAILED
    if not node.has_config:
        for number in (1, 2, 3):
            process.print_error(f"ipcc_send_rec[{number}] failed: Connection refused")
        process.print_error("Unable to load access control list: Connection refused")
        return ECONNREFUSED
    return 0


def is_upid(data: Any) -> bool:
    """Is the answer a task?"""
    return isinstance(data, str) and data.startswith("UPID:")


def print_usage_error(process: Process, refused: UsageRefused, usage: str) -> int:
    """Print a usage error, and return the exit code."""
    for warning in refused.warnings:
        process.print_error(warning)
    process.print_error(f"400 {refused}\n{usage}")
    return FAILED


def print_error(process: Process, refusal: ApiError, usage: str, prefix: str = "") -> int:
    """Print an error as the real tools do, with `prefix` before its last line, and return the exit code."""
    if refusal.errors:
        process.print_error(f"{refusal.status} {refusal.reason}")
        for name, text in sorted(refusal.errors.items()):
            process.print_error(f"{name}: {text}")
        process.print_error(prefix + usage)
        return FAILED
    if not refusal.reason.isascii() and max(refusal.reason) > "\xff":
        process.print_error(WIDE_CHARACTER)
    process.print_error(prefix + refusal.reason)
    return next((code for pattern, code in _EXIT_CODES if pattern.match(refusal.reason)), FAILED)


def show_data(process: Process, data: Any, form: str) -> None:
    """Print data as JSON, also where the real tools draw a table: on one line only if that is asked for."""
    if form == "json" and data is not None:
        process.print(json.dumps(data, sort_keys=True, separators=(",", ":"), ensure_ascii=False))
    elif data not in (None, []):
        process.print(pretty(data))


def pretty(data: Any, depth: int = 0) -> str:
    """Format JSON as Perl's pretty printer does: three spaces, ` : `, and sorted keys."""
    inner, outer = " " * 3 * (depth + 1), " " * 3 * depth
    if isinstance(data, dict) and data:
        items = [f"{inner}{json.dumps(key)} : {pretty(data[key], depth + 1)}" for key in sorted(data)]
        return "{\n" + ",\n".join(items) + f"\n{outer}}}"
    if isinstance(data, list) and data:
        return "[\n" + ",\n".join(inner + pretty(item, depth + 1) for item in data) + f"\n{outer}]"
    return json.dumps(data, ensure_ascii=False)
