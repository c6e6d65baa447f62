# Stands for the keepalived of RHEL: its paths, its variable, and what its scriptlets do to the unit.
%global __os_install_post %{nil}
%global _build_id_links none
Name: keepalived
Version: 1.3.5
Release: 1
Summary: keepalived for the tests
License: none
AutoReqProv: no

%description
%{summary}

%install
install -D %{program} %{buildroot}/usr/sbin/keepalived
mkdir -p %{buildroot}/usr/lib/systemd/system %{buildroot}/etc/sysconfig
echo 'KEEPALIVED_OPTIONS="-D -P"' >%{buildroot}/etc/sysconfig/keepalived
cat >%{buildroot}/usr/lib/systemd/system/keepalived.service <<'END'
[Service]
Type=forking
PIDFile=/run/keepalived.pid
KillMode=process
EnvironmentFile=-/etc/sysconfig/keepalived
ExecStart=/usr/sbin/keepalived $KEEPALIVED_OPTIONS
[Install]
WantedBy=multi-user.target
END

%preun
systemctl --no-reload disable keepalived.service || :
systemctl stop keepalived.service || :

%postun
systemctl daemon-reload || :

%files
/usr/sbin/keepalived
/usr/lib/systemd/system/keepalived.service
/etc/sysconfig/keepalived
