//! OpenSSH servers on loopback addresses, which accept the ordinary user's key.

use anyhow::Context as _;

use super::{LoginHost, ROOT, USER};

/// The servers' port.
pub const PORT: u16 = 2222;

/// Creates the keys, and the user's `~/.ssh` that trusts the servers.
pub fn prepare(host: &LoginHost) -> anyhow::Result<()> {
    host.root("test -x /usr/sbin/sshd; test -x /usr/bin/ssh")
        .context("install openssh-server")?;
    host.root("mkdir /run/sshd; ssh-keygen -q -t ed25519 -N '' -f host-key")?;
    host.user(&format!(
        "mkdir -m 700 .ssh
         ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
         cp .ssh/id_ed25519.pub .ssh/authorized_keys
         echo \"[127.0.0.*]:{PORT} $(cat {ROOT}/host-key.pub)\" > .ssh/known_hosts"
    ))?;
    let config = format!(
        "HostKey {ROOT}/host-key\nAllowUsers {USER}\nUsePAM no\nPasswordAuthentication no\n\
         KexAlgorithms curve25519-sha256\nSetEnv PATH={ROOT}/bin:/usr/bin:/bin\n"
    );
    host.write("sshd.conf", &config)?;
    host.client("ssh", "/usr/bin/ssh")
}

/// Starts the server of an address, and waits until the user can log in.
pub fn start(host: &LoginHost, address: &str) -> anyhow::Result<()> {
    let options = format!("-oListenAddress={address}:{PORT} -oPidFile={ROOT}/{address}.pid");
    let sshd = format!("/usr/sbin/sshd -D -e -f {ROOT}/sshd.conf {options}");
    host.daemon("sshd", &sshd)?;
    let login = host.until(&format!("ssh -oBatchMode=yes -p {PORT} {address} true"));
    login.map(drop).with_context(|| host.logs())
}

/// Stops the server of an address. The processes that it started keep running.
pub fn stop(host: &LoginHost, address: &str) -> anyhow::Result<()> {
    host.root(&format!("kill $(cat {address}.pid)")).map(drop)
}
