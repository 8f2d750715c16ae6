//! A CA as large ones are: behind the site's proxy, with account binding, rate limits and renewal
//! information. `acme_front.py` adds what pebble 2.4 lacks.

use serde_json::json;

use super::IngressSite;
use super::certificates::self_signed;
use crate::common::require_root;

const HMAC_KEY: &str = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W";

#[test]
#[ignore = "needs root, openssl, python3 and pebble"]
fn certificates_come_through_a_proxy_at_the_times_that_the_ca_names() -> anyhow::Result<()> {
    require_root();
    let allot = std::path::Path::new(env!("CARGO_BIN_EXE_allot"));
    let site = IngressSite {
        cluster: allotment_benches::hosts::ThreeHostCluster::boot(allot, &[])?,
    };
    let (cluster, outside) = (&site.cluster, &site.cluster.outside);
    cluster.start_masters(1)?;
    // Only the proxy knows the name `ca.invalid`.
    cluster.host("one").ok("systemctl stop allot-master
         sed -i 's|^exec |exec env https_proxy=http://outside:3128 |' $HOME/units/allot-master
         systemctl start allot-master")?;
    outside.until("allot node list")?;
    cluster.start_agent("two", "")?;
    cluster.start_services("")?;
    site.ok(&format!(
        "{}; echo 10.78.0.2 shop.example >> hosts; echo {HMAC_KEY} > hmac",
        self_signed("ca", "ca.invalid")
    ))?;
    site.write("pebble.json", json!({"pebble": {
        "listenAddress": "127.0.0.1:14000", "httpPort": 80, "tlsPort": 443, "certificate": "ca.crt", "privateKey": "ca.key",
        "certificateValidityPeriod": 3600, "externalAccountBindingRequired": true, "externalAccountMACKeys": {"site-1": HMAC_KEY},
    }}))?;
    site.write("front.py", include_str!("acme_front.py"))?;
    outside.start_unit(
        "pebble",
        "env PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 pebble -config pebble.json",
    )?;
    outside.start_unit("front", "python3 -u front.py")?;
    outside.until("curl -fsS --cacert ca.crt -x outside:3128 https://ca.invalid/dir")?;

    let enable = "allot ingress enable --node two --acme-email ops@example.org --acme-directory https://ca.invalid/dir --acme-ca ca.crt";
    site.fails(&format!("{enable} --acme-eab-kid site-1"), "--acme-eab-key")?;
    site.ok(&format!(
        "{enable} --acme-eab-kid site-1 --acme-eab-key hmac"
    ))?;
    site.ok("allot app run --name web --replicas 0 --host shop.example nginx")?;
    site.awaits(
        "grep ^event $HOME/front.log | cut -d ' ' -f 2- | paste -sd ,",
        "limited,order after the wait,question,replacement",
    )?;
    site.awaits(
        "openssl s_client -connect two:443 -servername shop.example < /dev/null",
        "Pebble",
    )
}
