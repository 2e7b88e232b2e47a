"""Load, supervise and call all user code: on nodes, in workers and in `client.work`.

It needs no connection: `tremula.worker`, `client.work` and a node's handler host give
it the attempts. Each part imports only those below it (docs/adr/0074):

    supervisor   starts, watches and replaces processes
    runner       runs inside those processes
    loading      imports modules, and chooses the function and its event loop
    calls        decodes, applies middleware, calls the function, and builds the outcome
    api          has the decorators, contexts and exceptions that user code imports
    tasks        runs any kind of callable, on either event loop
    processes    keeps a process and its descendants, also for commands
    interpreter  lists this process's modules, open files and sockets
    project      reads the project's declarations
"""
