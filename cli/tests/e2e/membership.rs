//! Processes and commands that were given one master outlive it.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::common::eventually;
use crate::site::NamedProcessCluster;

fn outlive_the_first_master(is_secured: bool, stored: [&str; 3]) {
    let mut site = NamedProcessCluster::start(is_secured);
    let components = ["agent-a", "batch", "services"];
    for name in components {
        site.add(name);
    }
    site.add_two_masters();
    let knows = |site: &NamedProcessCluster, wanted: &dyn Fn(&str) -> bool| {
        for file in stored {
            eventually(&format!("{file} lists the masters"), || {
                wanted(&std::fs::read_to_string(site.path(file)).ok()?).then_some(())
            });
        }
    };
    let (first, last) = (site.address("master-0"), site.address("master-2"));
    knows(&site, &|text| text.contains(&last));

    site.take("master-0").kill_9();
    site.wait_for(1, "node", "registered");
    site.wait_for(2, "framework", "connected");
    eventually("the first master is removed", || {
        site.allot(&["master", "remove", &first]);
        (site.rows(&["master", "list"]).len() == 2).then_some(())
    });
    let mut others = [site.address("master-1"), last];
    others.sort();
    let others = format!(" {}", others.join(","));
    knows(&site, &|text| {
        text.contains(&format!("{others} ")) || text.contains(&format!("{others}\n"))
    });

    for name in components {
        site.restart(name);
    }
    site.submit("jobs", 1).ok();
    site.finish_jobs("jobs", 1);
    site.allot(&["app", "list"]).ok();
    site.allot(&["master", "check"]).ok();
}

#[test]
fn a_secured_cluster_outlives_its_first_master() {
    let services = "services/allot/services/credentials.pem";
    outlive_the_first_master(
        true,
        ["agent-a/credentials.pem", "batch/credentials.pem", services],
    );
}

#[test]
fn an_unsecured_cluster_outlives_its_first_master() {
    outlive_the_first_master(
        false,
        [
            "agent-a/masters",
            "batch/masters",
            "services/allot/services/masters",
        ],
    );
}

#[test]
fn commands_succeed_once_while_leaders_hand_over() {
    let mut site = NamedProcessCluster::start(true);
    site.add_two_masters();
    site.add("services");
    site.add_user("user1");
    let mut n_tokens = site.rows(&["token", "list"]).len();
    for _handover in 0..3 {
        let masters = site.rows(&["master", "list"]);
        let address = &masters
            .iter()
            .find(|master| master["leader"] == true)
            .unwrap()["address"];
        let mut names = ["master-0", "master-1", "master-2"].into_iter();
        let name = names.find(|name| *address == *site.address(name)).unwrap();
        let leader = site.take(name);
        let has_stopped = AtomicBool::new(false);
        let repeat = |args: &[&str]| {
            let (mut command, has_stopped) = (site.command(args), &has_stopped);
            move || {
                let mut n = 0;
                while n == 0 || !has_stopped.load(Ordering::Relaxed) {
                    crate::common::finish(&mut command).ok();
                    n += 1;
                }
                n
            }
        };
        std::thread::scope(|scope| {
            // Adding a token must not be repeated: each repetition would add another.
            let writer = scope.spawn(repeat(&["token", "add", "agent"]));
            scope.spawn(repeat(&["node", "list"]));
            scope.spawn(repeat(&["app", "list"]));
            site.allot(&["whoami"]);
            let code = leader.terminate();
            has_stopped.store(true, Ordering::Relaxed);
            assert_eq!(code, 0);
            n_tokens += writer.join().unwrap();
        });
        assert_eq!(site.rows(&["token", "list"]).len(), n_tokens);
        site.run(name, &[]);
        eventually("the masters are healthy", || {
            (site.allot(&["master", "check"]).code == 0).then_some(())
        });
    }
}
