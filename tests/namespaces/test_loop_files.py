"""No event loop of a running daemon waits for a disk."""

from lab.outages import loop_files


def test_no_event_loop_touches_a_file():
    status, output = loop_files.run()
    assert status == 0, output


def test_the_reader_of_the_trace_sees_files_only_between_the_waits_of_a_loop():
    trace = """
        7 openat(AT_FDCWD</>, "/etc/before", O_RDONLY) = 3</etc/before>
        7 epoll_wait(4<anon_inode:[eventpoll]>, [], 3, 0) = 0
        7 newfstatat(AT_FDCWD</var>, "lib/state", 0x7ffc, 0) = 0
        7 fsync(5</var/lib/state/draft> <unfinished ...>
        8 fsync(6</var/lib/of/a/thread>) = 0
        7 write(5</var/log/node.log>, ""..., 80) = 80
        7 read(5</proc/stat>, ""..., 80) = 80
        7 connect(9<socket:[1]>, {sa_family=AF_UNIX, sun_path="/run/bird.ctl"}, 16) = 0
        7 epoll_wait(4<anon_inode:[eventpoll]>, [], 3, 0) = 0
        7 unlink("/run/after") = 0
    """
    touched, loops = loop_files.touched_in_loops(map(str.strip, trace.splitlines()), 7)
    assert loops == {"7"}
    assert list(touched) == [
        "main newfstatat /var/lib/state",
        "main fsync /var/lib/state/draft",
        "main write /var/log/node.log",
        "main connect /run/bird.ctl",
    ]


def test_a_job_between_two_short_loops_of_a_thread_may_touch_files():
    trace = """
        8 epoll_create1(EPOLL_CLOEXEC) = 4<anon_inode:[eventpoll]>
        8 epoll_wait(4<anon_inode:[eventpoll]>, [], 3, 0) = 0
        8 unlink("/var/first_job") = 0
        8 epoll_create1(EPOLL_CLOEXEC <unfinished ...>
        8 <... epoll_create1 resumed>) = 4<anon_inode:[eventpoll]>
        8 epoll_wait(4<anon_inode:[eventpoll]>, [], 3, 0) = 0
        8 unlink("/var/second_job") = 0
        8 epoll_create1(EPOLL_CLOEXEC) = 5<anon_inode:[eventpoll]>
        8 epoll_wait(5<anon_inode:[eventpoll]>, [], 3, 0) = 0
    """
    touched, _ = loop_files.touched_in_loops(map(str.strip, trace.splitlines()), 7)
    assert not touched


def test_a_short_loop_inside_a_loop_hides_no_file():
    trace = """
        7 epoll_wait(4<anon_inode:[eventpoll]>, [], 3, 0) = 0
        7 unlink("/var/before") = 0
        7 epoll_create1(EPOLL_CLOEXEC) = 5<anon_inode:[eventpoll]>
        7 epoll_wait(5<anon_inode:[eventpoll]>, [], 3, 0) = 0
        7 unlink("/var/after") = 0
        7 epoll_wait(4<anon_inode:[eventpoll]>, [], 3, 0) = 0
    """
    touched, _ = loop_files.touched_in_loops(map(str.strip, trace.splitlines()), 7)
    assert list(touched) == ["main unlink /var/before", "main unlink /var/after"]
