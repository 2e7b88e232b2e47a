"""Reserve, wait up to three days for the payment, ship in parallel, and undo on failure."""

from tremula import Run, RunCancelled, StepFailed, current_step, publish, workflow


@workflow("orders")
async def ship(run: Run, parcel: str) -> str:
    await run.step("send", publish, "parcels.shipped", parcel)
    return f"label-{parcel}"


@workflow("orders", on="orders.created")
async def fulfil(run: Run, parcels: list[str]) -> list[str] | None:
    await run.step("reserve", lambda: current_step().store.put(f"reserved/{run.id}", parcels))
    paid = None
    try:
        if paid := await run.wait_for("payments.received", key=run.id, timeout="3d"):
            return await run.map("ship", ship, parcels)
        await run.step("release", lambda: current_step().store.delete(f"reserved/{run.id}"))
        return None
    except StepFailed, RunCancelled:
        await run.step("undo", lambda: current_step().store.delete(f"reserved/{run.id}"))
        if paid:
            await run.step("refund", publish, "payments.refunded", run.id)
        raise
