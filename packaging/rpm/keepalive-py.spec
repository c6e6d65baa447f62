# For packaging/build, which makes the tree, and the scriptlets from the scripts of the Debian package.

# The tree is finished, and the rpm of RHEL 7 must read the result.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w6.gzdio
%global _rpmformat 4

Name: keepalive-py
Version: %{our_version}
Release: 1
Summary: Control plane of an LVS load balancer
License: Apache-2.0, and those in /usr/share/doc/keepalive-py/CONTENTS
AutoReqProv: no
Requires: /usr/sbin/groupadd, /usr/sbin/modprobe, /usr/bin/awk
Requires(postun): /usr/sbin/groupdel

%description
Checks real servers and keeps the IPVS table of the kernel up to date. Reads
keepalived.conf and replaces keepalived. It has its own Python.

%package keepalived
Summary: keepalive-py under the names of keepalived
License: Apache-2.0
AutoReqProv: no
Requires: keepalive-py >= %{version}
Provides: keepalived = %{compatible}
Conflicts: keepalived

%description keepalived
The commands keepalived and genhash and the unit keepalived.service, for programs
that drive or watch keepalived. Scripts get the rights that keepalived's unit gave
them, so this package lifts the hardening of keepalive-py.service.

%install
cp -a %{tree}/. %{parts}/links/. %{buildroot}

%pre
[ "$1" != 1 ] || exit 0
%include %{parts}/preinst

# Only now has rpm removed the files of the previous version.
%posttrans
%include %{parts}/postinst

%preun
[ "$1" = 0 ] || exit 0
%include %{parts}/prerm

%postun
[ "$1" = 0 ] || exit 0
%include %{parts}/postrm

# After a takeover, keepalived.service names keepalive-py, which keepalived's scriptlets would stop and disable.
# And keepalived.conf belongs to that package.
%triggerun -- keepalived
[ "$1" != 0 ] && [ "$2" = 0 ] || exit 0
%include %{parts}/keep-before
echo 'keepalived **REMOVE**' | /usr/share/keepalive-py/removal-hook before || true

%triggerpostun -- keepalived
%include %{parts}/keep-after
/usr/share/keepalive-py/removal-hook after || true

%posttrans keepalived
%include %{parts}/links-postinst

%postun keepalived
[ "$1" = 0 ] || exit 0
%include %{parts}/links-postrm

%files -f %{parts}/files

%files keepalived -f %{parts}/links-files
