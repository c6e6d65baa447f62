"""The kernel modules that give a real server the client's address behind FULLNAT.

FULLNAT replaces the client's address. So the balancer sends that address in a TCP option (TOA), and a kernel
module or an eBPF program on the real server gives it to the application.

| module | content |
|---|---|
| `flavours` | no I/O: the known variants of toa, ttm and uoa |
| `modinfo` | no I/O: the metadata of a .ko file |
| `load_errors` | no I/O: why a module could not be loaded, and what to do |
| `statistics` | no I/O: the counters of the modules |
| `verdict` | no I/O: the results of a test handshake |
| `kernel` | reads /sys/module and other files |
| `loading` | finit_module(2), modprobe(8), dkms(8) |
| `loaded_modules` | which modules keepalive_py has loaded |
| `persistence` | files for the next boot |
| `verify` | the test handshake, in a network namespace of its own |
| `state` | combines all of these into the state of a module |
| `ebpf/` | the eBPF programs that insert and read the option |

These functions block. Commands call them directly; in the daemon `component` calls them in a thread, and
`agent` serves the state by HTTP. The layouts of the option are in `wire/toa.py`, the segments in
`wire/tcp.py`.

Standards: RFC 9293 (TCP), RFC 4727 (option numbers for experiments); init_module(2), modprobe.d(5),
modules-load.d(5), module signing and lockdown as the kernel's documentation has them.
"""
