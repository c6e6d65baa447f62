"""Every pair of features, on a real node with real clients.

| module | job |
|---|---|
| `rows` | the features, their covering array, and the configuration of a row |
| `peers` | what each kind of check talks to |
| `trial` | what must hold for a row |

`python -m lab.feature_pairs --help` has the commands.

This package takes a covering array from the library `covertable`, over dataplane, method, family, kind of
check, its user and the optional features. So each value of one meets each value of every other in some row.
Each kind of check also takes the way of `check_via_service` without privileges. In each row a real client is
served, a dead server leaves and returns, a reload changes nothing, and `status` is clean. `-t --strict` must
refuse by name each pair that no row has. CI runs two rows. Each row is printed as the arguments that run it
alone.

On a kernel without flowtables, the rows with one run without it, and the output counts them. The array has
only TCP services, and no etcd or routing daemon; the soak test has those.
"""
