//! Invalid options are rejected before a site's client runs.

use allotment_providers::contract::ProviderVerb;
use allotment_providers::{BUILT_IN, run};

use crate::request;

fn error(provider: &str, options: &str) -> String {
    let directory = tempfile::tempdir().unwrap();
    let options = options.split(';').filter_map(|pair| pair.split_once('='));
    let request = request(directory.path(), &options.collect::<Vec<_>>());
    format!(
        "{:#}",
        run(provider, ProviderVerb::Check, &request).unwrap_err()
    )
}

#[test]
fn every_provider_lists_its_options_and_the_manual_describes_them() {
    let manual = include_str!("../../../../../docs/reference/pool-providers.md");
    for provider in BUILT_IN {
        let error = error(provider, "colour=red");
        let valid = error.strip_prefix("unknown option \"colour\"; the valid options are ");
        let (_, section) = manual.split_once(&format!("(`{provider}`)\n")).unwrap();
        let section = section.split("\n## ").next().unwrap();
        for option in valid.unwrap().split(", ") {
            let is_described = section.contains(&format!("`{option}`"));
            assert!(is_described, "the manual lacks {option} of {provider}");
        }
    }
}

#[test]
fn an_invalid_option_is_named() {
    let cases = [
        ("local", "allot=allot", "use an absolute path"),
        ("local", "allot=/nowhere", "not an executable file"),
        ("local", "work-dir=/nowhere", "set option work-dir"),
        ("slurm", "partition=", "give one line of text"),
        ("slurm", "partition=a\nb", "give one line of text"),
        ("slurm", "flags=-p a", "write --NAME or --NAME=VALUE"),
        ("slurm", "flags=--comment='a", "close its quotes"),
        ("slurm", "flags=--job=a", "cannot contain --job"),
        ("slurm", "gpu-type=a100", "needs GPUs"),
        ("slurm", "log-dir=/nowhere", "is not a directory"),
        ("slurm", "setup=/nowhere", "the file of option setup"),
        ("htcondor", "submit.Output=a", "conflicts with"),
        ("htcondor", "submit.a b=c", "name of a submit command"),
        ("htcondor", "requirements=a \\", "final backslash"),
        ("ssh", "", "option hosts is required"),
        ("ssh", "hosts=,", "has 0 hosts"),
        ("ssh", "hosts=-V", "invalid host"),
        ("ssh", "hosts=127.0.0.1,127.0.0.1", "twice"),
        ("ssh", "hosts=127.0.0.1;port=70000", "from 1 to 65535"),
        ("ec2", "image=a", "option instance-type is required"),
        ("ec2", "tag.Name=a", "conflicts with"),
        ("ec2", "launch-template=a;spot=yes", "use true or false"),
        ("ec2", "launch-template=a;spot-max-price=1", "spot=true"),
        ("ec2", "allot-url=a", "set both"),
        ("ec2", "allot-url=a;allot-sha256=a", "64 digits"),
        ("openstack", "image=a", "option flavor is required"),
        ("openstack", "image=a;flavor=b;flags=--wait", "--wait"),
        ("other", "", "use one of local, slurm"),
    ];
    for (provider, options, expected) in cases {
        let error = error(provider, options);
        assert!(error.contains(expected), "{provider} {options}: {error}");
    }
}
