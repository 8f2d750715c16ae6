//! Python's executor, joblib, Dask, Ray and the wheel. The tests are in `client/python/tests`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use allotment_benches::hosts::ReplicatedFramework::{Batch, Functions};
use allotment_benches::hosts::{NAMES, ThreeHostCluster};
use anyhow::{Context as _, Result, bail, ensure};

use crate::common::{require_root, temp_dir};
use crate::functions::{python_in, tools};
use crate::mesos::passes;
use crate::projects::laptop::{STRANGER, USER, add_users, by};
use crate::tutorial::follow;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const ALLOT: &str = env!("CARGO_BIN_EXE_allot");

fn environment() -> PathBuf {
    tools().join("python")
}

fn run_module(name: &str) {
    let paths = [
        "client/python/src",
        "client/python/tests",
        "cli/tests/functions",
        "cli/tests/mesos",
    ];
    let paths = paths.map(|it| format!("{ROOT}/{it}")).join(":");
    passes(
        python_in("python", name)
            .env("PYTHONPATH", paths)
            .current_dir(temp_dir().path()),
    );
}

macro_rules! modules {
    ($($test:ident: $module:literal,)*) => {$(
        #[test]
        #[ignore = "needs root and the tools of .ci/install.sh"]
        fn $test() {
            run_module($module);
        }
    )*};
}

modules! {
    calls_arrive_as_through_pickle: "test_encoding",
    calls_agree_with_a_ledger_and_the_process_pool: "test_calls.Calls",
    teams_share_a_secured_cluster: "test_secured",
    slow_values_of_one_gigabyte: "test_calls.LargeValues",
    slow_scripts_resume: "test_checkpoint",
    slow_tests_of_cpython: "test_cpython",
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn slow_guide() {
    let (home, python) = (temp_dir(), environment().join("bin/python"));
    let script = format!(
        "#!/bin/sh\nPYTHONPATH={ROOT}/client/python/src exec {} \"$@\"\n",
        python.display()
    );
    let mut install = Command::new("sh");
    install.args([
        "-c",
        r#"mkdir bin; echo "$0" > bin/python; chmod +x bin/python"#,
        &script,
    ]);
    assert!(install.current_dir(home.path()).status().unwrap().success());
    let page = std::fs::read_to_string(format!("{ROOT}/docs/python-executor.md")).unwrap();
    follow(&page, "allot local", home.path());
}

#[test]
#[ignore = "needs root, pip and a download"]
fn slow_the_demo_and_an_executor_need_only_the_wheel() {
    require_root();
    let mut script = Command::new("bash");
    script.args([
        &format!("{ROOT}/packaging/check-wheel.sh"),
        "--program",
        ALLOT,
    ]);
    assert!(script.status().unwrap().success());
}

/// A secured cluster of three unequal hosts. Only the laptop has the user's files and packages.
fn start_site(agent_flags: &str, batch_flags: &str) -> Result<ThreeHostCluster> {
    require_root();
    let site = ThreeHostCluster::boot(Path::new(ALLOT), &[])?;
    site.start_masters(1)?;
    for (name, size) in
        NAMES
            .into_iter()
            .zip(["cpus:1;mem:4096", "cpus:1;mem:6000", "cpus:2;mem:8192"])
    {
        site.start_agent_with(name, size, agent_flags)?;
    }
    site.start_framework("one", Batch, batch_flags)?;
    site.start_framework("two", Functions, "")?;
    site.outside.until("allot job list; allot function list")?;
    site.outside.ok(&format!(
        "mkdir venv; mount --bind {} venv",
        environment().display()
    ))?;
    Ok(site)
}

/// Runs a step of `study.py`, and causes the faults that it asks for.
fn run_step(site: &mut ThreeHostCluster, step: &str) -> Result<()> {
    let script =
        format!("PYTHONPATH=../site-packages timeout 400 ../../../venv/bin/python study.py {step}");
    let mut command = site.outside.command(&by(USER, &script));
    let mut study = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let (mut answers, requests) = study
        .stdin
        .take()
        .zip(study.stdout.take())
        .context("no pipes")?;
    for line in BufReader::new(requests).lines() {
        match line?.strip_prefix("request: ") {
            Some("lose three") => site.power_off("three"),
            Some("reboot") => site.reboot()?,
            Some("restart functions") => {
                site.host("two").ok(
                    "systemctl kill --signal=KILL allot-functions; systemctl start allot-functions",
                )?;
            }
            Some("run another team") => drop(site.outside.ok(&by(STRANGER, "allot run -- true"))?),
            Some(other) => bail!("unknown request {other}"),
            None => continue,
        }
        answers.write_all(b"\n")?;
    }
    ensure!(study.wait()?.success(), "the step {step} has failed");
    if site.hosts.len() < NAMES.len() {
        site.power_on("three")?.start_all_units()?;
    }
    site.wait_for_agent("three")
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn slow_scikit_learn_optuna_and_dask_survive_the_loss_of_an_agent() {
    let mut site = start_site("", "").unwrap();
    add_users(&site, "").unwrap();
    let prepare = format!(
        "cp venv/bin/uv bin/real-uv; install -m 666 /dev/null uv.log
         printf '#!/bin/sh\necho $1 $(hostname) >> %s\nexec real-uv \"$@\"' $PWD/uv.log > bin/uv
         chmod +x bin/uv; cd homes/{USER}
         cp -r {ROOT}/client/python/src site-packages; cp {ROOT}/client/python/tests/site/*.py study
         printf '%s\n' --no-index '-f http://outside:8000' scikit-learn 'dask[dataframe,distributed]' > study/requirements.txt"
    );
    site.outside.ok(&prepare).unwrap();
    site.outside
        .start_unit("index", "python3 -m http.server --directory venv/wheels")
        .unwrap();
    site.outside.until("curl -fsS outside:8000").unwrap();
    for step in ["sharing", "grid_search", "optuna_study", "dask_frame"] {
        run_step(&mut site, step).unwrap();
    }
    let builds = site.outside.ok("grep pip uv.log | sort").unwrap();
    assert_eq!(builds, "pip one\npip three\npip two\n");
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn slow_ray_runs_as_a_parallel_job() {
    let site = start_site(
        "--attributes FileSystemDomain:site",
        "--file-system-domain site",
    )
    .unwrap();
    let prepare = format!(
        r#"allot install-slurm bin; install -d -o {USER} homes/{USER} homes/{USER}/study
        cp -a {} shared/venv; sed -i "1s|.*|#!$PWD/shared/venv/bin/python|" shared/venv/bin/ray
        cp {ROOT}/examples/ray.sh {ROOT}/client/python/tests/site/ray_nodes.py homes/{USER}/study
        # With this file, Ray asks no cloud's metadata service.
        echo 'provider: {{type: local}}' > homes/{USER}/ray_bootstrap_config.yaml
        allot team add alpha {USER} | cut -d ' ' -f 2 > homes/{USER}/token"#,
        environment().display()
    );
    site.outside.ok(&prepare).unwrap();
    let submit = format!(
        "allot login $(cat ../token); PATH={}:$PATH
         timeout 400 sbatch --wait --nodes 3 --output out ray.sh python ray_nodes.py || {{ cat out; false; }}
         grep -x 'one three two' out",
        site.path("shared/venv/bin").display()
    );
    assert!(
        site.outside
            .command(&by(USER, &submit))
            .status()
            .unwrap()
            .success()
    );
    for host in &site.hosts {
        host.until("! pgrep raylet").unwrap();
    }
}
