"""Edit the files of a configuration, and keep every other byte. The commands and the library use this.

| file | contents |
|---|---|
| `reading`, `nodes`, `reports` | read the files for each node, compare them, and lint them |
| `outline` | the lines that the parser would read, as a tree with their positions |
| `document` | the text of a file: where a line goes, and what a removal takes with it |
| `layout` | the outlines of one node, and which of their lines may be changed |
| `refresh`, `server_index` | keep an outline usable after a splice, so that many operations cost little |
| `scopes` | services, servers and inner blocks by name, with their parts in the side file |
| `keyword_paths` | follows a path such as `HTTP_GET/url 2/path` through the blocks |
| `values` | how a value is written, so that it is read as that value |
| `keywords`, `additions`, `servers`, `services` | the operations, which turn a request into splices of text |
| `lists`, `placement`, `pools` | the entries of lists; where a new line goes; what a new server inherits |
| `inherited` | how a check from the pool gives way to one that is set |
| `findings`, `effects` | where the result does less than the user means |
| `copies`, `mentions` | the copy of a block for `--like`, and the addresses to replace in it |
| `session` | applies operations in memory for each node, and validates the result with the parser |
| `storage`, `lock`, `preview` | the files as they were read, their replacement, and its preview |

A splice replaces one range of a file's text. The side file is a second configuration file for the keywords
that keepalived does not know, so that keepalived can still read the main file.

Operations work on the text and not on the parsed model, so the files may be invalid between two of them. They
are idempotent: if the result is there already, nothing changes. That is how an edit serves several nodes,
which may read different lines. The operation is repeated for each node, and adds what that node still lacks.
"""
