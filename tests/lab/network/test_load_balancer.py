"""The load balancer in front of the k3s servers."""

import asyncio
from contextlib import closing

from pvelab.network.addresses import K3S_PORT, claim_network
from pvelab.network.load_balancer import Forwarder


async def close_during_a_connection(front, back):
    """Return what the client reads afterwards, and the errors that the event loop would log."""
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, error: errors.append(error))
    accepted = asyncio.Queue()
    server = await asyncio.start_server(lambda _reader, writer: accepted.put_nowait(writer), back, K3S_PORT)
    forwarder = Forwarder(lambda: back)
    await forwarder.listen(front, K3S_PORT)

    reader, writer = await asyncio.open_connection(front, K3S_PORT)
    with closing(server), closing(writer), closing(await accepted.get()):
        await forwarder.close()
        return await reader.read(), errors


def test_closing_drops_an_open_connection_and_logs_no_error():
    network = claim_network()
    try:
        assert asyncio.run(close_during_a_connection(network.guest(1), network.guest(2))) == (b"", [])
    finally:
        network.release()
