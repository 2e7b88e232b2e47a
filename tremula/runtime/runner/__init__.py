"""The processes below a supervisor, which is a worker or a node (docs/adr/0074).

    supervisor          has the connection and the leases, and runs no user code
      template          stands for one version of that code, and forks the others
        keeper          ends the runner and its descendants, also without the supervisor
          runner        imports the code, and runs attempts: alone, in threads or on event loops

Start at `template_main`, and then `runner`.
"""
