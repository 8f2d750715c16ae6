//! Traefik in front of *services*, with its Marathon provider, default timing and no retries.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::ensure;

use super::ThreeHostCluster;

/// Starts Traefik on `outside` for a cluster with one app, and waits until that app responds.
/// Returns Traefik's address.
pub fn start_traefik(cluster: &ThreeHostCluster) -> anyhow::Result<SocketAddr> {
    let program = traefik_program()?;
    let outside = &cluster.outside;
    outside.ok("allot user add traefik view
         allot user password traefik > password
         sed -n '/BEGIN CERTIFICATE/,/END CERTIFICATE/p' admin.pem > ca.pem")?;
    let command = format!(
        "'{}' --global.checkNewVersion=false --entryPoints.web.address=:8000 \
         --providers.marathon.endpoint=https://marathon:8080 --providers.marathon.tls.ca=ca.pem \
         --providers.marathon.basic.httpBasicAuthUser=traefik \
         --providers.marathon.basic.httpBasicPassword=$(cat password) \
         --providers.marathon.defaultRule='PathPrefix(`/`)'",
        program.display()
    );
    outside.start_unit("traefik", &command)?;
    outside.until("curl -fsS outside:8000")?;
    Ok((outside.address, 8000).into())
}

/// `ALLOT_TEST_TRAEFIK`, or the program that `.ci/install.sh` installs.
pub fn traefik_program() -> anyhow::Result<PathBuf> {
    let variable = |name: &str| std::env::var_os(name).map(PathBuf::from);
    let home = variable("HOME").unwrap_or_else(|| "/var/tmp".into());
    let cache = variable("XDG_CACHE_HOME").unwrap_or_else(|| home.join(".cache"));
    let installed = cache.join("allotment/traefik/bin/traefik");
    let program = variable("ALLOT_TEST_TRAEFIK").unwrap_or(installed);
    ensure!(
        program.is_file(),
        "Traefik is not at {}; install micromamba and run .ci/install.sh, or set \
         ALLOT_TEST_TRAEFIK to the path of Traefik 2 (version 3 has no Marathon provider)",
        program.display()
    );
    Ok(program.canonicalize()?)
}
