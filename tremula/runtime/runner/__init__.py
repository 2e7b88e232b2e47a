"""The supervised worker (docs/adr/0074).

    supervisor          has the connection and the leases, and runs none of the jobs' code
      template          has imported that code, and forks the others
        keeper          ends the runner and its descendants, also without the supervisor
          runner        runs one sync job at a time, or several async ones

`supervisor`, `pool`, `child`, `keeper` and `template` run in the first process; `template_main`,
`runner`, `loops` and `cleanup` in the others.
"""

from typing import Final

FILES_VARIABLE: Final = "_TREMULA_WORKER_FILES"
"""Has the descriptors of `SharedFiles`. Windows can import this, unlike `protocol`."""
