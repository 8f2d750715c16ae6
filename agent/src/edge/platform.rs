//! What the agent says about itself: its features, and the [`Platform`] of its host.
//!
//! Detection reads a few files and does not start Java.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use allotment_images::squashfs::UNSQUASHFS;
use allotment_proto::attributes::Attributes;
use allotment_proto::internal::allot::AgentFeature;
use allotment_proto::internal::platform::{Platform, Words};
use allotment_proto::mesos::agent_info::Feature;
use allotment_proto::{features, mesos};

use crate::config::{AgentConfig, Isolation, Isolator};

/// The flags that levels 2, 3 and 4 of the x86-64 psABI add, by their names in `/proc/cpuinfo`.
const LEVELS: [&str; 3] = [
    "cx16 lahf_lm popcnt sse4_1 sse4_2 ssse3",
    "abm avx avx2 bmi1 bmi2 f16c fma movbe xsave",
    "avx512bw avx512cd avx512dq avx512f avx512vl",
];

/// The flags that HTCondor advertises.
const FLAGS: &str = "ssse3 sse4_1 sse4_2 avx avx2 avx512f avx512dq avx512_vnni";

/// The values of `AgentInfo.features` that every agent has. The core adds those for GPUs.
pub(super) const FEATURES: [i32; 8] = [
    Feature::Startup as i32,
    Feature::ResizeVolume as i32,
    Feature::Groups as i32,
    Feature::Wrapper as i32,
    AgentFeature::JobNode as i32,
    AgentFeature::GroupControl as i32,
    AgentFeature::Projects as i32,
    AgentFeature::UserCaches as i32,
];

/// The attributes that frameworks would see on a root agent of this host with every default
/// isolator. It only reads files.
pub fn assumed_attributes() -> Vec<mesos::Attribute> {
    let mut attributes = Attributes::default();
    let isolation = Isolator::summary(&Isolation::Auto.wanted());
    attributes.push_text(AgentConfig::ISOLATION_ATTRIBUTE, &isolation);
    let environment = super::detect::environment();
    let path = environment.iter().find(|(name, _)| name == "PATH");
    let platform = describe(path.map_or("", |(_, path)| path), true);
    attributes.push_text(AgentConfig::PLATFORM_ATTRIBUTE, &platform);
    let host = nix::unistd::gethostname().unwrap_or_default();
    attributes.push_text(allotment_proto::pools::SUBMIT_HOST, &host.to_string_lossy());
    let agent = mesos::AgentInfo {
        features: [&FEATURES[..], &[i32::from(AgentFeature::GpuShares)]].concat(),
        ..Default::default()
    };
    let mut attributes = attributes.to_wire();
    attributes.extend(features::attribute(&agent));
    attributes
}

/// Describes this host, whose tasks get the search path `path`.
pub(super) fn describe(path: &str, runs_images: bool) -> String {
    let arch = std::env::consts::ARCH;
    let os = distribution(Path::new("/"));
    let flags = (arch == "x86_64").then(cpu_flags).flatten();
    let (level, flags) = flags.as_deref().map(processor).unzip();
    let (java, jvm) = find_program(path, "java").as_deref().map(java).unzip();
    let versions = (6..30)
        .map(|minor| format!("3.{minor}"))
        .chain(["3".to_owned()]);
    let pythons: Vec<_> = versions
        .filter(|it| find_program(path, &format!("python{it}")).is_some())
        .collect();
    let formats = match (runs_images, find_program(path, UNSQUASHFS)) {
        (false, _) => "",
        (true, None) => "dir",
        (true, Some(_)) => "dir sif",
    };
    Platform {
        arch: Some(arch),
        os: os.as_deref(),
        level,
        flags: flags.as_deref().map(Words),
        java: java.as_deref(),
        jvm: jvm.flatten().as_deref(),
        python: Some(Words(&pythons.join(" "))),
        node: Some(find_program(path, "node").is_some()),
        images: Some(Words(formats)),
    }
    .to_string()
}

/// The name and version of the distribution below `root`.
fn distribution(root: &Path) -> Option<String> {
    let read = |file: &&str| fs::read_to_string(root.join(file)).ok();
    // Only these have the minor version on CentOS 7.
    if let Some(text) = ["etc/redhat-release", "etc/system-release"]
        .iter()
        .find_map(read)
    {
        return Some(text.lines().next()?.trim().to_owned());
    }
    let text = ["etc/os-release", "usr/lib/os-release"]
        .iter()
        .find_map(read)?;
    let name = variable(&text, "PRETTY_NAME")?;
    let codename = variable(&text, "VERSION_CODENAME").unwrap_or_default();
    Some(name.trim_end_matches(&format!(" ({codename})")).to_owned())
}

/// The value of `NAME="value"` in a file of such lines.
fn variable<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = text.lines().filter_map(|line| line.split_once('='));
    let (_, value) = pairs.find(|(key, _)| *key == name)?;
    Some(value.trim().trim_matches(['"', '\'']))
}

/// The flags of the first processor. Reading the whole file is slow on large machines.
fn cpu_flags() -> Option<String> {
    let lines = BufReader::new(File::open("/proc/cpuinfo").ok()?).lines();
    let line = lines
        .map_while(Result::ok)
        .find(|line| line.starts_with("flags"))?;
    Some(line.split_once(':')?.1.to_owned())
}

/// The level, and the flags that are advertised.
fn processor(flags: &str) -> (u8, String) {
    let flags: BTreeSet<&str> = flags.split_whitespace().collect();
    let has_all = |level: &&&str| level.split(' ').all(|flag| flags.contains(flag));
    let level = (LEVELS.iter().take_while(has_all)).fold(1, |level, _| level + 1);
    let listed: Vec<&str> = FLAGS
        .split(' ')
        .filter(|flag| flags.contains(flag))
        .collect();
    (level, listed.join(" "))
}

/// The version and vendor from the runtime's `release` file. Without one, the version is empty.
fn java(program: &Path) -> (String, Option<String>) {
    let program = fs::canonicalize(program).unwrap_or_default();
    // `HOME/bin/java`, or `HOME/jre/bin/java` up to Java 8.
    let mut homes = program.ancestors().skip(2).take(2);
    let release = homes.find_map(|home| fs::read_to_string(home.join("release")).ok());
    let release = release.unwrap_or_default();
    let version = variable(&release, "JAVA_VERSION").unwrap_or_default();
    let vendor = variable(&release, "IMPLEMENTOR").map(str::to_owned);
    (version.to_owned(), vendor)
}

fn find_program(path: &str, program: &str) -> Option<PathBuf> {
    let mut files = path
        .split(':')
        .map(|directory| Path::new(directory).join(program));
    files.find(|file| {
        let found = fs::metadata(file);
        found.is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        root
    }

    #[test]
    fn the_distribution_is_named_with_its_version() {
        let name = |files: &[(&str, &str)]| distribution(tree(files).path());
        let debian = "PRETTY_NAME=\"Debian GNU/Linux 12 (bookworm)\"\nVERSION_CODENAME=bookworm\n";
        assert_eq!(
            name(&[("etc/os-release", debian)]).unwrap(),
            "Debian GNU/Linux 12"
        );
        let centos = [
            ("etc/os-release", "PRETTY_NAME=\"CentOS Linux 7 (Core)\"\n"),
            (
                "etc/redhat-release",
                "CentOS Linux release 7.9.2009 (Core)\n",
            ),
        ];
        assert_eq!(
            name(&centos).unwrap(),
            "CentOS Linux release 7.9.2009 (Core)"
        );
        assert_eq!(name(&[]), None);
    }

    #[test]
    fn a_level_needs_all_flags_of_the_levels_below() {
        let [v2, v3, v4] = LEVELS;
        assert_eq!(processor("fpu sse2").0, 1);
        assert_eq!(processor(&format!("{v2} {v4}")).0, 2);
        let (level, flags) = processor(&format!("{v2} {v3}"));
        assert_eq!((level, &*flags), (3, "ssse3 sse4_1 sse4_2 avx avx2"));
    }

    #[test]
    fn software_is_found_on_the_path_without_running_it() {
        let release = "IMPLEMENTOR=\"Red Hat, Inc.\"\nJAVA_VERSION=\"1.8.0_412\"\n";
        let root = tree(&[
            ("jre/bin/java", ""),
            ("release", release),
            ("a/b/c/java", ""),
            ("a/b/c/python3.12", ""),
        ]);
        let with = |directory| describe(root.path().join(directory).to_str().unwrap(), true);
        assert!(with("jre/bin").contains(",java=1.8.0_412,jvm=Red Hat Inc.,python=,"));
        assert!(with("a/b/c").ends_with(",java=,python=3.12,node=false,images=dir"));
        assert!(!with("none").contains("java"));
    }
}
