"""Change a configuration's files, and keep every other byte. The commands and the library use it.

| file | contents |
|---|---|
| `outline` | the lines that the parser would read, as a tree with their positions |
| `document` | the text of a file: where a line goes, and what a removal takes with it |
| `layout` | the outlines of one node, and which of their lines may be changed |
| `scopes` | services, servers and inner blocks by name, with their parts in the side file |
| `values` | how a value is written, so that it is read as that value |
| `keywords`, `servers`, `services` | the operations, which turn a request into splices of text |
| `copies` | the text of a block that is like another |
| `session` | applies operations in memory for each node, and validates the result with the parser |
| `storage`, `preview` | the files as they were read, their replacement, and its preview |

An operation looks at the text and not at the model, so the files may be invalid between two operations. It
changes nothing if its result is there already. That is also how it serves several nodes: it is repeated for
each, and adds what that one still lacks.
"""
