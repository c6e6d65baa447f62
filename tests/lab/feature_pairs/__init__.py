"""Every pair of features, on a real node with real clients.

| module | job |
|---|---|
| `rows` | the features, their covering array, and the configuration of a row |
| `peers` | what each kind of check talks to |
| `trial` | what must hold for a row |

`python -m lab.feature_pairs --help` has the commands.
"""
