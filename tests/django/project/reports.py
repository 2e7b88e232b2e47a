"""A task with job options. Release 0.4, which imports tasks.py, has none."""

from tests.django.project.tasks import task
from tremula.django.options import job_options


@job_options(tags=["report"], rate="100/1s", unique="1h")
@task
def report(number: int) -> int:
    return number
