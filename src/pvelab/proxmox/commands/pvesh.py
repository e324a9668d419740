"""pvesh: the API from a node's shell. It waits for tasks, and a failed one does not show in its exit code."""

from __future__ import annotations

import re

from pvelab.network.machines import Command, Process
from pvelab.proxmox import schema
from pvelab.proxmox.api import Api
from pvelab.proxmox.commands.options import Properties, UsageRefused, place_arguments, read_options
from pvelab.proxmox.commands.tool import (
    FAILED,
    FORMAT_OPTIONS,
    Entry,
    Invocation,
    is_upid,
    may_run,
    print_error,
    print_usage_error,
    show_data,
    verify,
)
from pvelab.proxmox.responses import ApiError
from pvelab.proxmox.state import Node

VERBS = {"get": "GET", "set": "PUT", "create": "POST", "delete": "DELETE"}
NO_HANDLER = 1
_UNREACHED = (595, 596)


def pvesh(api: Api, node: Node) -> Command:
    """pvesh as a command of a node."""

    async def run(process: Process) -> int:
        refused = may_run(node, process)
        if refused:
            return refused
        verb, path, *words = [*process.argv[1:], "", ""][: max(2, len(process.argv) - 1)]
        if verb not in VERBS or not path:
            process.print_error(f"ERROR: unknown command 'pvesh {verb}'" if path else "ERROR: no command specified")
            return FAILED
        return await _call(Invocation(api, node, process, Entry(f"pvesh {verb}")), verb, path, words)

    return run


async def _call(run: Invocation, verb: str, given: str, words: list[str]) -> int:
    path = re.sub(r"^/nodes/localhost(?=/|$)", f"/nodes/{run.node.hostname}", "/" + given.strip("/"))
    method = schema.load(run.api.world.profile.release).find(VERBS[verb], path)
    if method is None:
        return _no_handler(run, verb, given)
    properties = {name: one for name, one in method.properties.items() if name not in method.in_path}
    usage = f"pvesh {verb} <api_path> {_required(properties)}[OPTIONS] [FORMAT_OPTIONS]"
    try:
        run.words = read_options(words, {**properties, **FORMAT_OPTIONS})
        place_arguments(run.words, ())
        verify(FORMAT_OPTIONS, run.params)
        form = run.params.pop("output-format", "")
        answer = await run.call(VERBS[verb], path, run.params)
    except UsageRefused as refused:
        return print_usage_error(run.process, refused, usage)
    except ApiError as refusal:
        if refusal.status == 501:
            return _no_handler(run, verb, given)
        there = run.api.world.nodes.get(method.in_path.get("node", "")) if method.is_proxied else None
        if there is None or there is run.node:
            return print_error(run.process, refusal, usage)
        return _proxy_failed(run, there, refusal, usage)
    if is_upid(answer.data):
        await run.follow(answer.data)
    show_data(run.process, answer.data, form)
    return 0


def _proxy_failed(run: Invocation, there: Node, refusal: ApiError, usage: str) -> int:
    """Report a failure on another node, which is reached over SSH. Its last line gets a prefix."""
    if refusal.status in _UNREACHED:
        refusal = ApiError(refusal.status, f"ssh: connect to host {there.address} port 22: {refusal.reason}")
    return print_error(run.process, refusal, usage, prefix="proxy handler failed: ")


def _no_handler(run: Invocation, verb: str, path: str) -> int:
    run.process.print_error(f"No '{verb}' handler defined for '{path}'")
    return NO_HANDLER


def _required(properties: Properties) -> str:
    needed = [(name, one) for name, one in sorted(properties.items()) if not one.get("optional")]
    return "".join(f"--{name} <{one.get('type', 'string')}> " for name, one in needed)
