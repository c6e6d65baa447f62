"""Where the text of a configuration comes from: files, snapshots and templates.

The daemon and the command line create a `Source` here, and hand it to `config.preprocess`, which is pure.

| module | purpose |
|---|---|
| `files`, `checkout` | the file system as a source, also with another directory for /etc/keepalived |
| `capture` | snapshots of the files that were read |
| `template`, `rendered`, `quoting`, `empty_values` | render a Jinja2 template, and map errors back to it |
| `values`, `values_schema`, `registered` | the values of a template |
| `secret_files` | files with passwords, keys and tokens |
| `paths` | absolute paths that lead to the same file as the user's |
| `path_entries`, `writers` | what a path depends on, and whether its file is being written |

Standards: glob(7); keepalived.conf(5), which files an include skips.
"""
