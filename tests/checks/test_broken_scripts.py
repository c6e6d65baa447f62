"""A MISC_CHECK that the kernel cannot execute."""

from lab.check_site import SECURE, check, service


def test_it_keeps_no_server_out_and_brings_no_failed_one_back(site, node):
    def write(text):
        return site.write("new", text, 0o755).replace(site.directory / "script")

    broken = "#!/bin/sh\r\nexit 0\r\n"
    block = check("MISC_CHECK", f"misc_path {write(broken)}", "misc_timeout 20", "user nobody", "alpha")
    node.run(SECURE + service(1, {"127.0.0.1 80": block}))
    node.wait_pools({1: {80}})
    assert "carriage return" in node.ctl("status")
    write("#!/bin/sh\nexit 1\n")
    node.wait_pools({1: set()})
    write(broken)
    node.wait_for("127.0.0.1", "unknown")
    assert node.pools() == {1: set()}
