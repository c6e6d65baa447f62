"""Pairs as public guides build them with keepalived, and their migration.

This package has eight pairs of the kinds in public guides, with systemd, nginx, HAProxy and MariaDB; the
servers for FTP, DNS and syslog only imitate their ports. Each starts under keepalived, is migrated by the
README's commands, fails over, restarts, boots anew from its units, and goes back. No node may have a warning
after the migration. A client checks each step, and a control takes the same steps with keepalived. CI runs
the pair with nginx.

In another test, `migrate(Kolla(site).start())` leaves a pair that runs our daemon.
"""
