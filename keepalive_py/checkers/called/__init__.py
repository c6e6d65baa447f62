"""The keywords of the checks that are Python functions. `python_checks` calls them in a worker."""
