"""Load, supervise and call all user code: on nodes, in workers and in `client.work`.

Each part imports only those below it (docs/adr/0074):

    supervisor   starts, watches and replaces processes
    runner       runs inside those processes
    queues       claims and settles jobs, and has the threads of `client.work`
    loading      imports modules, and chooses the function and its event loop
    calls        decodes, applies middleware, calls the function, and builds the outcome
    api          has the decorators, contexts and exceptions that user code imports
    tasks        runs any kind of callable, on either event loop
    processes    keeps a process and its descendants, also for commands
"""
