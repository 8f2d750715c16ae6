//! A new user's first day, on a laptop outside a secured cluster of three unequal hosts.

use std::path::Path;

use allotment_benches::hosts::ReplicatedFramework::{Batch, Functions};
use allotment_benches::hosts::{NAMES, TOOLS, ThreeHostCluster};

use crate::common::require_root;

/// Accounts that every Debian system has.
pub(crate) const USER: &str = "daemon";
pub(crate) const STRANGER: &str = "bin";
const STUDY: &str = r#"mkdir -p data; echo 7 > data/factor; echo results/ > .gitignore
echo 'def factor(): return int(open("data/factor").read())' > helper.py
echo 'import helper, os, sys
os.makedirs("results", exist_ok=True)
print(helper.fatcor() * int(sys.argv[1]), file=open("results/" + sys.argv[1], "w"))' > train.py"#;

/// A script that runs as `user` in their project.
pub(crate) fn by(user: &str, script: &str) -> String {
    format!(
        "unset ALLOT_MASTER ALLOT_CREDENTIALS; export HOME=$PWD/homes/{user}; cd $HOME/study
         setpriv --reuid {user} --regid {user} --clear-groups sh -ec '{}'",
        script.replace('\'', r"'\''")
    )
}

fn start() -> anyhow::Result<ThreeHostCluster> {
    let site = ThreeHostCluster::boot(Path::new(env!("CARGO_BIN_EXE_allot")), &[TOOLS])?;
    site.start_masters(3)?;
    for (name, cores) in NAMES.into_iter().zip([1, 2, 5]) {
        site.start_agent_with(name, &format!("cpus:{cores};mem:4096"), "")?;
        site.start_framework(name, Batch, "--replica --multi-user")?;
    }
    site.start_framework("three", Functions, "")?;
    site.wait_for_replicas(Batch)?;
    add_users(&site, STUDY)?;
    Ok(site)
}

/// Logs both users in on the laptop, and runs `script` as each.
pub(crate) fn add_users(site: &ThreeHostCluster, script: &str) -> anyhow::Result<()> {
    // The hosts have the same paths as the laptop, but not its files.
    let homes =
        format!("for u in {USER} {STRANGER}; do install -d -o $u homes/$u homes/$u/study; done");
    (site.outside).ok(&format!("{homes}; mount -t tmpfs laptop homes; {homes}"))?;
    for (team, user) in [("alpha", USER), ("beta", STRANGER)] {
        let token = site
            .outside
            .ok(&format!("allot team add {team} {user} | cut -d ' ' -f 2"))?;
        site.outside
            .ok(&by(user, &format!("allot login {token}{script}")))?;
    }
    Ok(())
}

fn first_day(site: &mut ThreeHostCluster) -> anyhow::Result<()> {
    let (laptop, me) = (&site.outside, |script: &str| by(USER, script));
    for command in [
        "allot run -- python3 train.py 1",
        "allot job run --wait -- python3 train.py 1",
    ] {
        laptop.fails(&me(command), "no attribute 'fatcor'")?;
    }
    laptop.says(&me("allot logs 1"), "Traceback")?;
    laptop.says(&me("allot why 1"), "no attribute 'fatcor'")?;
    laptop.ok(&me(
        "sed -i s/fatcor/factor/ train.py; allot run -- python3 train.py 101",
    ))?;
    laptop.ok(&me("allot map python3 train.py ::: 102"))?;
    laptop.ok(&me(&format!(
        "allot job run --wait --image {TOOLS} -- sh -c 'cat data/factor > results/image'"
    )))?;
    laptop.says(&me("cat results/*; rm -r results"), "707\n714\n7\n")?;

    // A job that fills the largest agent outlives that agent's process.
    let gate = site.path("shared/gate");
    let slow = format!(
        "echo $$ >> data/factor; touch {0}-reached; until [ -e {0} ]; do sleep 0.2; done",
        gate.display()
    );
    laptop.ok(&me(&format!("allot job run --cpus 5 -- sh -c '{slow}'")))?;
    laptop.until("ls shared/gate-reached")?;
    site.host("three")
        .ok("systemctl kill --signal=KILL allot-agent; systemctl start allot-agent")?;
    site.wait_for_agent("three")?;
    laptop.says(
        &me("allot job run --array 1-100 --dependency afterok:3 -- python3 train.py %a"),
        "cluster 4",
    )?;
    laptop.ok(&me("allot job hold 4; echo 8 > data/factor"))?;
    laptop.ok("touch shared/gate")?;
    laptop.says(
        &me("allot job wait 3"),
        "the command's version is data/factor.~3.0~",
    )?;

    laptop.says(&by(STRANGER, "allot project prune"), "0 snapshot(s)")?;
    laptop.says(&by(STRANGER, "allot project list -o json"), "[]")?;

    // The array runs without the machine that took its snapshot, and its results survive a reboot.
    let leader = site.leader_of(Batch)?;
    site.power_off(leader);
    site.outside.until(&me("allot job release 4"))?;
    site.power_on(leader)?.start_all_units()?;
    for n in [25, 50, 75, 100] {
        (site.outside).until(&me(&format!(
            "[ $(allot job history 4 --limit 100 | grep -c '^4[.]') -ge {n} ]"
        )))?;
    }
    site.wait_for_replicas(Batch)?;
    site.reboot()?;
    site.wait_for_replicas(Batch)?;
    let laptop = &site.outside;
    laptop.fails(&by(STRANGER, "allot job fetch 4"), "own jobs")?;
    site.host("two")
        .fails("allot job fetch 4", "waits for machine outside")?;
    laptop.says(&me("allot why 4"), "allot job fetch 4")?;
    laptop.says(&me("allot job fetch 4"), "100 job(s)")?;
    laptop.ok(&me(
        r#"[ "$(sort -n results/*)" = "$(seq 7 7 700)" -a $(cat data/factor) = 8 ]"#,
    ))?;
    laptop.says(&me("allot job fetch 4"), " 0 job(s)")?;
    laptop.fails(&me("allot job fetch 99"), "not found")?;
    let unnamed =
        "echo mine > res; allot job run --wait --no-project -- sh -c 'echo new > res' 2> said
        grep -c 'res stays' said; cat res res.~*; rm res res.~* said";
    laptop.says(&me(unnamed), "1\nmine\nnew\n")?;
    site.host("one")
        .ok(r#"[ -z "$(find homes -type f)" ]"#)
        .map(drop)
}

/// Each way of removing an array whose last job still runs, and what a fetch then finds.
fn stragglers(site: &ThreeHostCluster) -> anyhow::Result<()> {
    let laptop = &site.outside;
    let (kept, condor_rm) = (
        "keep their output",
        "bash -c 'exec -a condor_rm allot \"$@\"' -",
    );
    let cases = [
        ("allot job rm $c".to_owned(), kept, "1 2"),
        (
            "allot job rm --all; allot job rm --all".to_owned(),
            kept,
            "1 2",
        ),
        ("allot job rm $c.3; allot job rm $c".to_owned(), kept, "1 2"),
        ("allot job rm $c.1 $c.3".to_owned(), kept, "1 2"),
        (
            format!("{condor_rm} -constraint ClusterId==$c"),
            kept,
            "1 2",
        ),
        (format!("{condor_rm} $c $c || :"), kept, "1 2"),
        (
            "allot job rm --discard-output $c.1 $c.3".to_owned(),
            "1 finished job(s) is deleted",
            "2",
        ),
        (
            "allot job rm --discard-output $c".to_owned(),
            "2 finished job(s) is deleted",
            "",
        ),
    ];
    for (n, (removed, said, fetched)) in cases.into_iter().enumerate() {
        let project = ["--no-project", "--project ."][n % 2];
        let me = |script: &str| by(USER, &format!("mkdir -p ../{n}; cd ../{n}; {script}"));
        let submitted = laptop.ok(&me(&format!(
            "allot -o json job run {project} --cpus 0.1 --array 1-3 -- \
             sh -c '[ %a != 3 ] || sleep 600; echo %a > r%a'"
        )))?;
        let cluster = &serde_json::from_str::<serde_json::Value>(&submitted)?["cluster"];
        let me = |script: &str| me(&format!("c={cluster}; {script}"));
        laptop.says(&me("allot job list --wide"), "[ 1 != 3 ]")?;
        laptop.until(&me("[ $(allot job history $c | grep -c ^$c[.]) = 2 ]"))?;
        laptop.says(&me(&removed), said)?;
        let found = laptop.ok(&me("allot job fetch >&2; echo $(cat r?)"))?;
        assert_eq!(found.trim(), fetched, "{removed}");
    }
    Ok(())
}

/// The oracle is a shared file system, on which the last write to a file wins. A version that no
/// job has written is also kept, with a note.
fn late_fetches(site: &ThreeHostCluster) -> anyhow::Result<()> {
    let functions = r#"run() { allot job run --cpus 0.1 --stdout out "$@" >&2; }
        ended() { id=$(allot job run --cpus 0.1 --stdout out -- echo $1 | sed "s,.* ,,; s,[.],,")
            until [ "$(allot -o json job list)" = "[]" ]; do sleep 0.1; done; }"#;
    for (n, (history, expected)) in [
        ("echo mine > out; ended old", "old mine"),
        ("ended old; ended new", "new"),
        ("ended old; a=$id; ended new; allot job fetch $a >&2", "new"),
        (
            "ended old; a=$id; ended new; allot job wait $a >&2; fetch=\"wait $id\"",
            "new",
        ),
        ("ended old; ended new; allot job fetch $id >&2", "new old"),
        ("ended old; sleep 0.1; echo mine > out", "mine old"),
        ("ended old; sleep 0.1; echo old > out", "old"),
        ("ended old; run --wait -- echo new", "new old"),
        (
            r#"ended old; sleep 0.1; echo mine > out; fetch="wait $id""#,
            "mine old",
        ),
    ]
    .into_iter()
    .enumerate()
    {
        let script = format!(
            "{functions}; mkdir ../late{n}; cd ../late{n}; {history}
            allot job ${{fetch:-fetch}} 2> said >&2
            echo $(cat out*) $(grep -cE 'out stays|earlier version is now' said)"
        );
        let found = site.outside.ok(&by(USER, &script))?;
        let n_notes = expected.matches(' ').count();
        assert_eq!(found.trim(), format!("{expected} {n_notes}"), "{history}");
    }
    Ok(())
}

fn unwritable_directory(site: &ThreeHostCluster) -> anyhow::Result<()> {
    let (laptop, me) = (&site.outside, |script: &str| by(USER, script));
    let submit = "allot job run --no-project --cpus 0.1";
    let closed = format!("mkdir closed; cd closed; chmod 555 .; {submit} --wait -- touch a");
    laptop.fails(&me(&closed), "run `allot job fetch ")?;
    let later = format!("{submit} --name later -- touch later");
    laptop.says(&me(&later), "wait in the cluster")?;
    laptop.until(&me("! allot job fetch && [ -e later ]"))?;
    let advice = "chmod 755 closed; allot job fetch; ls closed/a";
    laptop.says(&me(advice), "of 1 job(s)").map(drop)
}

/// Each replica's machine submits from a private directory, several projects at once.
fn from_replicas(site: &ThreeHostCluster) -> anyhow::Result<()> {
    let script = "mkdir -p own; mount -t tmpfs own own; cd own
        for n in 1 2 3; do
            mkdir $n; echo $(hostname) $n > $n/in
            allot job run --project $n --wait -- sh -c 'mkdir d; cp in d/out' &
        done
        wait; for n in 1 2 3; do cmp $n/in $n/d/out; done";
    site.hosts
        .iter()
        .try_for_each(|host| host.ok(script).map(drop))
}

/// The leader runs on the same machine, but in another mount namespace.
fn from_a_hidden_directory(site: &ThreeHostCluster) -> anyhow::Result<()> {
    let script = r#"mkdir hidden; unshare --mount sh -ec 'mount -t tmpfs hidden hidden
        mkdir hidden/work; cd hidden/work
        allot job run --no-project --wait --stdout out -- sh -c "echo a; echo b > file" >&2
        cat out file'"#;
    site.host(site.leader_of(Batch)?).says(script, "a\nb\n")
}

#[test]
#[ignore = "needs root, python3, iproute2 and docker-registry"]
fn a_user_on_a_laptop_fixes_a_bug_runs_100_variants_and_later_has_all_results() {
    require_root();
    let mut site = start().unwrap();
    first_day(&mut site).unwrap();
    stragglers(&site).unwrap();
    late_fetches(&site).unwrap();
    unwritable_directory(&site).unwrap();
    from_replicas(&site).unwrap();
    from_a_hidden_directory(&site).unwrap();
}
