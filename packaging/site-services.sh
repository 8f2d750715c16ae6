# shellcheck shell=bash
# The services of a computing site, for systemd-site.sh, which runs this file inside the guests' root
# file system. The machine `one` serves LDAP and NFS, and both machines are its clients.
[ -e /etc/ssh/test_key ] || { echo 'site-services.sh: runs only in a guest of packaging/systemd.sh --site' >&2; exit 2; }

# `drop_in UNIT LINE...`
drop_in() {
    mkdir -p "/etc/systemd/system/$1.d"
    printf '%s\n' "${@:2}" >> "/etc/systemd/system/$1.d/site.conf"
}

# --- Accounts: user1 is in the group physics, and user2 is not -----------------------------
rm -rf /etc/ldap/slapd.d /var/lib/ldap/*
cat > /etc/ldap/slapd.conf << 'END'
include /etc/ldap/schema/core.schema
include /etc/ldap/schema/cosine.schema
include /etc/ldap/schema/nis.schema
pidfile /run/slapd/slapd.pid
moduleload /usr/lib/ldap/back_mdb.so
database mdb
suffix o=site
directory /var/lib/ldap
END
{
    printf '%s\n' 'dn: o=site' 'objectClass: organization' ''
    printf '%s\n' 'dn: cn=physics,o=site' 'objectClass: posixGroup' 'gidNumber: 6000' 'memberUid: user1' ''
    for n in 1 2; do
        printf '%s\n' "dn: cn=user$n,o=site" 'objectClass: posixGroup' "gidNumber: 500$n" ''
        printf '%s\n' "dn: uid=user$n,o=site" 'objectClass: account' 'objectClass: posixAccount' "cn: user$n" \
            "uidNumber: 500$n" "gidNumber: 500$n" "homeDirectory: /home/user$n" 'loginShell: /bin/bash' ''
    done
} | slapadd -f /etc/ldap/slapd.conf
chown -R openldap: /var/lib/ldap
drop_in slapd.service '[Unit]' ConditionHost=one

install -m 600 /dev/null /etc/sssd/sssd.conf
cat > /etc/sssd/sssd.conf << 'END'
[sssd]
domains = site
[domain/site]
id_provider = ldap
auth_provider = none
ldap_uri = ldap://one
ldap_search_base = o=site
ldap_id_use_start_tls = false
END

# --- Files ---------------------------------------------------------------------------------
for n in 1 2; do install -d -m 700 -o "500$n" -g "500$n" "/srv/home/user$n"; done
install -d -m 2770 -g 6000 /srv/data/physics
image=/srv/data/images/busybox
install -D /bin/busybox $image/bin/busybox
chroot $image /bin/busybox --install -s /bin
echo 'in the image' > $image/mark

# The same image as the files of a registry, for Compose.
install -D /dev/null $image/data/from-image
registry=/usr/local/share/registry/v2/busybox
mkdir -p $registry/{blobs,manifests}
add_blob() {
    cat > /tmp/blob
    digest=sha256:$(sha256sum < /tmp/blob | cut -d' ' -f1)
    mv /tmp/blob "$registry/blobs/$digest"
    echo "{\"mediaType\": \"application/vnd.oci.image.$1\", \"digest\": \"$digest\", \"size\": $(stat -c %s "$registry/blobs/$digest")}"
}
layer=$(tar -c -C $image . | add_blob layer.v1.tar)
config=$(jq '{architecture: "amd64", os: "linux", rootfs: {type: "layers", diff_ids: [.digest]}}' <<< "$layer" | add_blob config.v1+json)
echo "{\"schemaVersion\": 2, \"mediaType\": \"application/vnd.oci.image.manifest.v1+json\", \"config\": $config, \"layers\": [$layer]}" \
    > $registry/manifests/latest
install -d /var/volumes/db
install -d -m 777 /srv/data/logs

echo '/srv 10.79.0.0/24(rw,root_squash,no_subtree_check)' > /etc/exports
echo '/var/volumes 10.79.0.0/24(rw,no_root_squash,no_subtree_check)' >> /etc/exports
# Debian's server looks up a user's groups itself, which would hide a job that lacks them.
sed -i 's/^manage-gids=y/manage-gids=n/' /etc/nfs.conf
printf '[nfsd]\ngrace-time=15\nlease-time=15\n' > /etc/nfs.conf.d/site.conf
drop_in nfs-server.service '[Unit]' ConditionHost=one
# Without nobind, the server itself would bypass NFS.
for directory in home data; do
    echo "/$directory /etc/auto.$directory nobind" > "/etc/auto.master.d/$directory.autofs"
    echo "* -fstype=nfs4 one:/srv/$directory/&" > "/etc/auto.$directory"
done

# The server is its own client, so it must start first and stop last.
drop_in sssd.service '[Unit]' After=slapd.service
drop_in autofs.service '[Unit]' After=nfs-server.service

# `/etc/late/UNIT` keeps that unit starting until the file is removed.
mkdir /etc/late
for unit in sssd autofs; do
    drop_in $unit.service '[Service]' TimeoutStartSec=infinity \
        "ExecStartPre=/bin/sh -c 'while [ -e /etc/late/$unit ]; do sleep 2; done'"
done

# --- Soft-RoCE -----------------------------------------------------------------------------
cat > /etc/systemd/system/soft-roce.service << 'END'
[Unit]
Wants=network-online.target
After=network-online.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=modprobe --all rdma_rxe rdma_ucm
ExecStart=rdma link add rxe0 type rxe netdev eth0

[Install]
WantedBy=multi-user.target
END
systemctl --quiet enable soft-roce.service

# --- Hardening -----------------------------------------------------------------------------
echo 'kernel.unprivileged_userns_clone = 0' > /etc/sysctl.d/site.conf
# Debian's own profiles confine nothing here, and take a minute to compile under emulation.
find /etc/apparmor.d -maxdepth 1 -type f -delete
cp /usr/bin/cat /usr/local/bin/confined-cat
cat > /etc/apparmor.d/confined-cat << 'END'
include <tunables/global>
profile confined-cat /usr/local/bin/confined-cat {
    include <abstractions/base>
    /usr/local/bin/confined-cat mr,
    owner @{HOME}/** rw,
    network inet stream,
}
END
