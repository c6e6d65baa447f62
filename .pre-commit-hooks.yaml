# Hooks for a repository of configurations (docs/editing.md). An included file is only valid as a part of its
# main file, so `check` and `lint` get that as their argument, and run after a change of any file.
- id: keepalive-check
  name: keepalive-ctl config check
  description: Report the errors that a node would find in the configuration.
  entry: keepalive-ctl config check
  args: [keepalived.conf]
  language: python
  pass_filenames: false
  always_run: true
- id: keepalive-lint
  name: keepalive-ctl config lint
  description: Report settings that are valid but probably wrong.
  entry: keepalive-ctl config lint
  args: [keepalived.conf]
  language: python
  pass_filenames: false
  always_run: true
- id: keepalive-fmt
  name: keepalive-ctl config fmt
  description: Format each changed file, and keep its comments.
  entry: keepalive-ctl config fmt --write
  language: python
  # Other programs have *.conf files too. Set `files` for included files whose path lacks this word.
  files: keepalive.*\.conf$
