"""The rules of the box office. The key of each event is a seat, such as "A-12"."""

import os
from dataclasses import dataclass

from tremula import Decline, Effect, HookContext, HookGroup, Index, WithEffects, cancel_timer, send

HOLD = os.environ.get("SEAT_HOLD", "10m")
SEATS_PER_GUEST = 4
BY_GUEST = Index("guest", lambda booking: booking["guest"])

# The three functions take turns for each seat. They use only the store and effects, so no seat
# needs to wait for a worker that is lost.
seats = HookGroup("seats", overlap=True)


@dataclass
class Ticket:
    guest: str
    cents: int


@seats.hook("seats.reserve")
def reserve(context: HookContext, guest: str) -> Effect:
    """Hold a seat. If its guest asks again, the hold starts over."""
    seat = str(context.key)
    bookings = context.store.collection("bookings", [BY_GUEST])
    booking = bookings.get(seat)
    if booking is None:
        if len(bookings.lookup("guest", guest)) >= SEATS_PER_GUEST:
            raise Decline(f"a guest gets at most {SEATS_PER_GUEST} seats")
        bookings.put(seat, {"guest": guest})
        context.store.increment(f"interest/{row_of(seat)}", ttl="1h")
    elif booking.value["guest"] != guest or context.store.get(f"tickets/{seat}", Ticket):
        raise Decline("the seat is taken")
    return send(release, key=seat, delay=HOLD, name="hold")


@seats.hook("seats.pay")
def pay(context: HookContext, guest: str) -> WithEffects[Ticket]:
    """Sell a held seat. Each sale makes the rest of its row more expensive."""
    seat = str(context.key)
    booking = context.store.collection("bookings", [BY_GUEST]).get(seat)
    if booking is None or booking.value["guest"] != guest:
        raise Decline("reserve the seat first")
    if context.store.get(f"tickets/{seat}", Ticket):
        raise Decline("the seat is already paid for")
    sold = context.store.count(prefix=f"tickets/{row_of(seat)}-")
    ticket = Ticket(guest, cents=2_000 + 100 * sold)
    context.store.put(f"tickets/{seat}", ticket)
    return WithEffects(ticket, [cancel_timer("hold", key=seat)])


@seats.hook("seats.release")
def release(context: HookContext) -> None:
    """Free a seat. It cannot be a paid one, because a cancelled timer commits nothing."""
    context.store.collection("bookings", [BY_GUEST]).delete(str(context.key))


def row_of(seat: str) -> str:
    return seat.partition("-")[0]
