"""An application that uses every part of the client."""

import asyncio
import signal

import trio

import tremula
from tremula.effects import put
from tremula.errors import Rejected


@tremula.hook("orders.*")
def note(context: tremula.HookContext) -> list[tremula.Effect]:
    return [put("noted", context.event_id)]


@tremula.job("numbers")
def double(job: tremula.JobContext) -> int:
    signal.raise_signal(signal.SIGINT)  # stops the worker after this job
    return 2 * job.content()


async def read(open_client: object) -> bytes:
    async with open_client() as client, client.lock("reading"):
        return (await client.get("competing")).value


def main() -> None:
    for name in tremula.__all__:
        getattr(tremula, name)
    with tremula.open_client() as client:
        for mode in ("partitioned", "competing"):
            client.group(mode).create(mode, mode=mode)
            client.batch([tremula.publish(mode, "x") for _ in range(40)])  # these arrive packed
            with client.group(mode).consume() as deliveries:
                delivery = next(deliveries)
                delivery.ack([put(mode, delivery.event.payload)])
        with client.lease("10s") as lease, client.lock("writing") as held:
            assert client.txn([held.fence], [put("leased", "", lease=lease)]).succeeded
        assert client.get("leased") is None
        assert next(client.watch("partitioned", "earliest")).content() == "x"
        try:
            client.put("competing", "y", expected_revision=0)
        except Rejected:
            print("rejected")
        job = client.submit("numbers", "double", 21)
        client.work("numbers", [double])
        print(job.wait())
    assert asyncio.run(read(tremula.open_asyncio_client)) == b"x"
    assert trio.run(read, tremula.open_trio_client) == b"x"


if __name__ == "__main__":
    main()
