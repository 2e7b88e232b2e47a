"""The facades of collections and of job iterators, which are slow to import.

The blocking client loads them on first use.

A facade is a proxy that offers an object of the trio client to blocking code or to asyncio; see
base.py.
"""

from collections.abc import Iterator
from types import TracebackType
from typing import Self

from tremula.client.api.jobs.consumer import Jobs
from tremula.client.api.jobs.handle import TrioJob
from tremula.client.api.records.collection import Collection
from tremula.client.facades.base import Facade, ProcessBoundFacade
from tremula.client.facades.jobs import BlockingJob as BlockingJob
from tremula.client.facades.jobs import JobFacade
from tremula.client.facades.proxy import (
    BlockingForm,
    SharedAttribute,
    SharedIterator,
    SharedMethod,
    blocking,
    wait_for_result,
)
from tremula.records.tuples import Subspace


class CollectionFacade(Facade[Collection]):
    """Records with secondary indexes; see `tremula.client.api.records.collection.Collection`."""

    get = SharedMethod(Collection.get)
    put = SharedMethod(Collection.put)
    delete = SharedMethod(Collection.delete)
    update = SharedMethod(Collection.update)
    lookup = SharedMethod(Collection.lookup)
    scan = SharedIterator(Collection.scan)
    backfill = SharedMethod(Collection.backfill)
    drop_index = SharedMethod(Collection.drop_index)
    records = SharedAttribute[Subspace]()
    """The subspace of the records without the indexes, for watches and handlers."""


class BlockingCollection(CollectionFacade, BlockingForm):
    """Records with secondary indexes; see `tremula.client.api.records.collection.Collection`."""


class JobsFacade[J: JobFacade](ProcessBoundFacade[Jobs]):
    """An iterator over the jobs of a queue; see `tremula.client.api.jobs.consumer.Jobs`."""

    _job: type[J]
    queue = SharedAttribute[str]()
    worker = SharedAttribute[str]()
    """The member name in the queue's group."""

    def _wrap(self, job: TrioJob) -> J:
        return self._job(self._lifetime, self._portal, job)


class BlockingJobs(JobsFacade[BlockingJob]):
    """An iterator of jobs; see `tremula.client.api.jobs.consumer.Jobs`."""

    _job = BlockingJob

    def __iter__(self) -> Iterator[BlockingJob]:
        return self

    def __next__(self) -> BlockingJob:
        """Complete the previous job unless it is settled, and wait for the next."""
        return self._wrap(wait_for_result(self._begin(Jobs.__anext__)))

    def __enter__(self) -> Self:
        wait_for_result(self._begin(Jobs.__aenter__))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        wait_for_result(self._begin(Jobs.__aexit__, kind, error, traceback))

    close = blocking(Jobs.aclose)
