//! The Pools screen.

use allotment_benches::local_machines::{FAILING, PROVIDER_ERROR};

use super::user::BrowserUser;
use crate::pools::{ONE_CORE, PoolsTestCluster};

#[test]
#[ignore = "needs Chromium"]
fn pools_show_their_machines_and_a_providers_error_as_text() {
    let mut site = PoolsTestCluster::without_controller();
    let mut user = BrowserUser::at(&site.cluster.url);
    user.chooses("Agents")
        .chooses("Pools")
        .sees("start it with allot pools");
    site.start_controller(&[]);
    user.sees("No pools.");

    let cloud = [ONE_CORE, "--max=5", "--priority=1", "--provider", FAILING];
    site.pools.add("cloud", &cloud);
    site.pools
        .add("spare", &[ONE_CORE, "--max=2", "--lifetime=8h"]);
    site.submit("sleep 600", "queue 4");
    site.pools.running(2);
    user.sees(PROVIDER_ERROR).sees("maximum of 2 agents");
    user.takes_a_picture("pools", "light");

    user.chooses("Cluster").sees("allot pool show cloud");
    user.chooses("cloud")
        .sees("Latest actions")
        .sees(PROVIDER_ERROR);
    user.until("!document.querySelector('main img, main b')");
    user.takes_a_picture("pool-failing", "light");

    user.goes_to("pool?id=spare").sees("it has 1 task");
    user.sees("pool spare is at its maximum")
        .takes_a_picture("pool", "light");
    user.until("(document.querySelector('main a[href^=\"#/agent?\"]').click(), true)");
    user.sees("8 h left").chooses("spare").sees("Waiting work");
    user.goes_to("pool?id=../why")
        .sees("invalid pool name")
        .leaves();
}
