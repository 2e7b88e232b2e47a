"""A Hypothesis strategy for the partitions and members of a group."""

from hypothesis import strategies as st

from tremula.groups.assignment import Partition

MEMBERS = ("a", "b", "c")
owners = st.none() | st.sampled_from(MEMBERS)


@st.composite
def groups(draw: st.DrawFn) -> tuple[list[Partition], list[str]]:
    count = draw(st.sampled_from([1, 2, 4]))
    partitions = []
    for number in range(count):
        owner = draw(owners)
        next_owner = draw(owners) if owner is not None else None
        next_owner = None if next_owner == owner else next_owner
        partitions.append(Partition(number, owner, number + 1, next_owner, 0))
    return partitions, draw(st.lists(st.sampled_from(MEMBERS), unique=True))
