"""The job drill: run jobs in real worker processes through deployments and kills, and check how often each ran.

`worker` is the application, and `fleet` starts and stops its processes. `load` sends the jobs. `runner` performs the
phases and records a `history`, which `validation` checks. `command` prints the result.
"""
