"""DBOS on PostgreSQL. A direct call is its fastest way to run a workflow: no queue is polled."""

import os
import sys

from commands import serve
from dbos import DBOS


@DBOS.step()
def empty() -> int:
    return 1


@DBOS.workflow()
def steps(count: int) -> int:
    return sum(empty() for _ in range(count))


DBOS(
    config={
        "name": "bench",
        "system_database_url": f"postgresql://bench@localhost/bench?host={sys.argv[1]}",
        "sys_db_pool_size": 64,
        "executor_id": str(os.getpid()),
        "run_admin_server": False,
        "log_level": "ERROR",
    }
)
DBOS.launch()
serve(steps)
