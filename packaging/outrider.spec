Name: outrider
Version: %{release_version}
Release: 1
Summary: Backup and restore for virtual machines on Hyper-V clusters and QEMU
License: MIT OR Apache-2.0
Requires(pre): systemd
Recommends: qemu-img
AutoReqProv: yes
%global debug_package %{nil}
# What packaging/build has stripped and compressed stays as it is.
%global __os_install_post %{nil}

%description
Outrider backs up virtual machines and follows them wherever they move. This package has the coordinator, the storage node and
the node agent in one program, with a systemd unit for each. No service starts by itself: see
/usr/share/doc/outrider/docs/guides/start.md.

%install
cp -a %{staged}/. %{buildroot}/

%post
systemd-sysusers outrider.conf || :
/usr/lib/outrider/apparmor-include add || :
[ -d /run/systemd/system ] && systemctl daemon-reload || :
[ "$1" -gt 1 ] && systemctl try-restart outrider-coordinator outrider-storage outrider-node outrider || :

%preun
[ "$1" -eq 0 ] && /usr/lib/outrider/apparmor-include remove || :
[ "$1" -eq 0 ] && systemctl disable --quiet --now outrider-node outrider outrider-storage outrider-coordinator || :

%files
/usr/bin/outrider
/usr/lib/systemd/system/*.service
/usr/lib/sysusers.d/outrider.conf
/usr/lib/outrider
%config(noreplace) /etc/apparmor.d/abstractions/libvirt-qemu.d/outrider
/usr/share/doc/outrider
/usr/share/man/man1/*
/usr/share/bash-completion/completions/outrider
/usr/share/fish/vendor_completions.d/outrider.fish
/usr/share/zsh/vendor-completions/_outrider
%dir /etc/outrider
%dir /var/lib/outrider
