"""What the status says of FTP on IPVS, whose helper is built into the test kernel."""

from contextlib import closing

from lab.site import VIP, Site, service


def test_only_ftp_with_fullnat_is_a_problem(tmp_path):
    def ftp(method):
        return service(method, port=21).replace(f"{VIP[4]} 80", f"{VIP[4]} 21")

    with closing(Site(tmp_path, "FNAT")) as site:
        site.start(ftp("FNAT"))
        (problem,) = site.daemon.status()["problems"]
        assert problem["evidence"] == "IPVS has no helper for FTP with FULLNAT"
        assert "use NAT for passive FTP" in problem["remedy"]
        for method in ("NAT", "DR"):
            site.daemon.config.write_text(ftp(method))
            site.daemon.reload_and_wait()
            assert site.problems() == set()
