# packaging/build.sh passes the version, and a source directory with the Debian package's files and scripts.

# The files are already stripped and compressed, and may be for another architecture.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
# A machine in FIPS mode needs SHA-256.
%global _binary_filedigest_algorithm 8
%global _buildhost localhost

Name: allot
Version: %{allot_version}
Release: 1
Summary: Many frameworks, one cluster
License: Apache-2.0
AutoReqProv: no
Requires(post): coreutils, glibc-common, shadow-utils
Requires(preun): coreutils, grep
Recommends: squashfs-tools

%description
A two-level scheduler in the style of Apache Mesos, with frameworks that
support Marathon's API and HTCondor's submit files. `allot setup` creates a
cluster or joins a machine to one.

%install
cp -al "%{_sourcedir}/root/." "%{buildroot}"
cd "%{buildroot}/usr/share"
mv zsh/vendor-completions zsh/site-functions
mkdir -p licenses/allot
mv doc/allot/copyright licenses/allot/LICENSE

%post
# Each scriptlet translates rpm's argument, the number of installed versions, to dpkg's arguments.
if [ "$1" = 1 ]; then set -- configure; else set -- configure earlier; fi
%include %{_sourcedir}/scripts/postinst

%preun
if [ "$1" = 0 ]; then set -- remove; else set -- upgrade; fi
%include %{_sourcedir}/scripts/prerm

%postun
if [ "$1" = 0 ]; then set -- remove; else set -- upgrade; fi
%include %{_sourcedir}/scripts/postrm

%files
%defattr(-,root,root,-)
%dir /etc/allot
/usr/bin/allot
/usr/lib/systemd/system/*
/usr/share/allot
/usr/share/bash-completion
/usr/share/fish
/usr/share/zsh
%doc /usr/share/doc/allot
%doc /usr/share/man/man1/*
%license /usr/share/licenses/allot
