"""The processes below a supervisor, which is a worker or a node (docs/adr/0074).

    supervisor          has the connection and the leases, and runs no user code
      template          has imported that code, and forks the others
        keeper          ends the runner and its descendants, also without the supervisor
          runner        runs one attempt alone, or several in threads and on event loops

Start at `template_main`, and then `runner`.
"""
