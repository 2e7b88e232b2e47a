"""The tags that a workflow function adds to its run.

They are no entries of the journal, and the function never learns whether they were stored. So a
replay cannot depend on them, and a deploy may add or remove the call. A replay makes the same calls
again, and sends only the tags that the run lacks.
"""

from collections import deque
from collections.abc import Sequence

from tremula.limits.events import JOB_TAGS_MAX, NAME_BYTES_MAX
from tremula.workflows.attempt import REFUSALS, RunAttempt


class RunTags:
    """The tags of a run, as far as one attempt knows them."""

    def __init__(self, attempt: RunAttempt) -> None:
        self.stored: set[str] = set()  # a first attempt does not know those of the submission
        self.unsent: deque[Sequence[str]] = deque()  # by call
        self._attempt = attempt

    def add(self, tags: Sequence[str]) -> None:
        """Queue the tags of one call. Raises TypeError or ValueError for an invalid one."""
        for tag in tags:
            if not isinstance(tag, str):
                raise TypeError(f"expected each tag as a string, got {type(tag).__name__}")
            size_bytes = len(tag.encode())
            if not 0 < size_bytes <= NAME_BYTES_MAX:
                raise ValueError(f"expected a tag of 1 to {NAME_BYTES_MAX} bytes, got {size_bytes}")
        if not self.stored.issuperset(tags):
            self.unsent.append(tags)

    async def send(self) -> None:
        """Store the queued tags. A refusal only warns, because a label must not stop a run."""
        while self.unsent:
            new = sorted(set(self.unsent.popleft()) - self.stored)
            if len(self.stored) + len(new) > JOB_TAGS_MAX:
                self._warn(f"a run has at most {JOB_TAGS_MAX} tags")
            elif new:
                try:
                    await self._attempt.send("workflow.tag", new)
                except REFUSALS as error:
                    self._warn(error.message())
                else:
                    self.stored.update(new)

    def _warn(self, reason: str) -> None:
        self._attempt.warn(f"run.add_tags has added nothing: {reason}")
