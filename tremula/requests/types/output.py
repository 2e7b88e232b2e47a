"""Types of the requests for live output."""

from typing import Annotated, TypedDict

from tremula.requests.types.base import Count, Doc

Step = Annotated[str, Doc("The name of a step in the journal, or empty for the job itself.")]
Start = Annotated[Count, Doc("Higher for each start under the same lease.")]
Batch = Annotated[Count, Doc("How many batches this start has written before.")]
Items = Annotated[str, Doc("A JSON array, in which strings are text.")]


class OutputPosition(TypedDict):
    """The position of a job's output in the event log."""

    after: Annotated[int, Doc("Subscribe to the events after this revision.")]
    ends_after: Annotated[
        int, Doc("Ignore an end up to this revision, because the job was retried after it.")
    ]
