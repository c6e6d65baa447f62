"""The rules of VRRP: packets, times and faults in, actions out. Pure.

- `settings`: what the rules need to know of an instance.
- `checks`: whether a received advert counts.
- `router`: the state machine of one instance; `backup` and `master` are what it does in these states.
- `groups`: instances that change state together.
- `trackers`: priorities and faults that come from scripts, files, interfaces and others.

There are two differences from keepalived:

- A backup whose own timer fires late, as on a paused host, waits for one more advert before it takes over.
- Whenever a split brain (two masters) ends, the remaining master sends gratuitous ARP.
"""
