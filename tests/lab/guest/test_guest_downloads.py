"""What a guest fetches from the network of the emulator."""

import asyncio
import time

from aiohttp.web import StreamResponse

from pvelab.lab import Lab

BUSY_S = 6.0


def test_download_is_waited_for_however_long_a_busy_machine_takes(lab: Lab, monkeypatch):
    lab.reset("unjoined")
    lab.publish("/late", b"here\n")
    prepare = StreamResponse.prepare

    async def prepare_late(response, request):
        if not response.prepared:
            await asyncio.sleep(BUSY_S)
        return await prepare(response, request)

    monkeypatch.setattr(StreamResponse, "prepare", prepare_late)
    url = f"http://{lab.network.sources}:8080/late"
    assert lab.shell("k3s-vm-pve3", f"curl -sf --max-time 30 {url}") == "here\n"


def test_server_that_hangs_costs_the_time_that_curl_was_given(lab: Lab):
    lab.reset("unjoined")
    lab.fault("kubernetes-api", machine="k3s-server", mode="hang")
    started, began = time.monotonic(), lab.look(lambda world: world.clock.now())

    said = lab.shell("k3s-vm-pve3", f"curl -sk --max-time 30 https://{lab.network.outside(1)}:6443/cacerts || echo $?")

    assert said == "28\n"
    assert lab.look(lambda world: world.clock.now()) - began == 30
    assert time.monotonic() - started < 5
