//! HTCondor's machine attributes, derived from the attributes of an agent.

use allotment_classads::{AdExpression, AdValue, ClassAd};
use allotment_proto::features;
use allotment_proto::internal::platform::{ATTRIBUTE as PLATFORM, Platform};

/// A part of a distribution's lower-case name, and its `OpSysName`. The first match counts.
const DISTRIBUTIONS: [(&str, &str); 11] = [
    ("red hat", "RedHat"),
    ("fedora", "Fedora"),
    ("ubuntu", "Ubuntu"),
    ("debian", "Debian"),
    ("scientific", "SL"),
    ("centos", "CentOS"),
    ("rocky", "Rocky"),
    ("almalinux", "AlmaLinux"),
    ("amazon linux", "AmazonLinux"),
    ("opensuse", "openSUSE"),
    ("suse", "SUSE"),
];

/// Adds the platform attributes that an agent detected, and then the operator's attributes, which
/// override them.
pub(in crate::internal::core) fn describe(
    ad: &mut ClassAd,
    hostname: &str,
    attributes: impl IntoIterator<Item = (String, AdValue)>,
) {
    let attributes: Vec<(String, AdValue)> = attributes.into_iter().collect();
    let reported = |wanted: &str| {
        attributes.iter().find_map(|(name, value)| match value {
            AdValue::Text(text) if name == wanted => Some(&**text),
            _ => None,
        })
    };
    set_text(ad, "OpSys", "LINUX");
    // Older agents do not report theirs.
    set_text(ad, "Arch", arch(std::env::consts::ARCH));
    set_text(ad, "FileSystemDomain", hostname);
    // Older agents report only their isolators.
    if let Some(isolators) = reported("isolation") {
        let runs_images = isolators.contains("filesystem/linux")
            || isolators.split(',').any(|one| one.trim() == "namespaces");
        add_registry_images(ad, runs_images);
    }
    add_platform(ad, &Platform::parse(reported(PLATFORM)));
    for (name, value) in attributes {
        if name != PLATFORM && name != features::ATTRIBUTE {
            set(ad, &name, value);
        }
    }
}

fn add_platform(ad: &mut ClassAd, platform: &Platform<'_>) {
    if let Some(name) = platform.arch {
        set_text(ad, "Arch", arch(name));
    }
    if let Some(name) = platform.os {
        add_distribution(ad, name);
    }
    if let Some(level) = platform.level {
        set_text(ad, "Microarch", &format!("x86_64-v{level}"));
    }
    for flag in platform.flags.iter().flat_map(|flags| flags.iter()) {
        set(ad, &format!("has_{flag}"), AdValue::Bool(true));
    }
    if let Some(version) = platform.java {
        add_java(ad, version);
    }
    if let Some(vendor) = platform.jvm {
        set_text(ad, "JavaVendor", vendor);
    }
    if let Some(formats) = platform.images {
        add_registry_images(ad, !formats.is_empty());
        for (name, format) in [
            ("HasSingularity", "dir"),
            ("HasSandboxImage", "dir"),
            ("HasSIF", "sif"),
        ] {
            set(ad, name, AdValue::Bool(formats.contains(format)));
        }
    }
}

fn add_registry_images(ad: &mut ClassAd, runs_images: bool) {
    for name in ["HasDocker", "HasContainer", "HasDockerURL"] {
        set(ad, name, AdValue::Bool(runs_images));
    }
}

fn arch(name: &str) -> &str {
    match name {
        "x86_64" => "X86_64",
        "x86" => "INTEL",
        other => other,
    }
}

fn add_distribution(ad: &mut ClassAd, long_name: &str) {
    let lower = long_name.to_ascii_lowercase();
    let known = DISTRIBUTIONS.iter().find(|(part, _)| lower.contains(part));
    let name = known.map_or("LINUX", |(_, name)| name);
    let (major, rest) = digits(long_name.trim_start_matches(|c: char| !c.is_ascii_digit()));
    let (minor, _) = digits(rest.strip_prefix('.').unwrap_or_default());
    let number = |digits: &str| i64::from(digits.parse::<u32>().unwrap_or(0));
    let (major, minor) = (number(major), number(minor.get(..2).unwrap_or(minor)));
    set_text(ad, "OpSysLegacy", "LINUX");
    set_text(ad, "OpSysLongName", long_name);
    set_text(ad, "OpSysName", name);
    set_text(ad, "OpSysShortName", name);
    set_text(ad, "OpSysAndVer", &format!("{name}{major}"));
    set(ad, "OpSysMajorVer", AdValue::Int(major));
    set(ad, "OpSysVer", AdValue::Int(major * 100 + minor));
}

fn add_java(ad: &mut ClassAd, version: &str) {
    set(ad, "HasJava", AdValue::Bool(true));
    if version.is_empty() {
        return;
    }
    let specification = match version.strip_prefix("1.") {
        Some(old) => format!("1.{}", digits(old).0),
        None => digits(version).0.to_owned(),
    };
    set_text(ad, "JavaVersion", version);
    set_text(ad, "JavaSpecificationVersion", &specification);
}

/// The leading digits, and the rest.
fn digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

fn set(ad: &mut ClassAd, name: &str, value: AdValue) {
    ad.insert(name, AdExpression::Literal(value));
}

fn set_text(ad: &mut ClassAd, name: &str, text: &str) {
    set(ad, name, AdValue::Text(text.into()));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(attributes: &[(&str, &str)], names: &str) -> String {
        let mut ad = ClassAd::default();
        let owned =
            |(name, text): &(&str, &str)| ((*name).to_owned(), AdValue::Text((*text).into()));
        describe(&mut ad, "n1", attributes.iter().map(owned));
        let value = |name| {
            ad.get(name)
                .map_or_else(|| "-".to_owned(), ToString::to_string)
        };
        let values: Vec<String> = names.split(' ').map(value).collect();
        values.join(" ").replace('"', "")
    }

    #[test]
    fn distributions_have_htcondors_names_and_numbers() {
        for (os, expected) in [
            ("Debian GNU/Linux 12", "Debian Debian12 12 1200"),
            ("Ubuntu 22.04.4 LTS", "Ubuntu Ubuntu22 22 2204"),
            (
                "AlmaLinux release 9.4 (Seafoam Ocelot)",
                "AlmaLinux AlmaLinux9 9 904",
            ),
            (
                "Rocky Linux release 8.10 (Green Obsidian)",
                "Rocky Rocky8 8 810",
            ),
            (
                "Red Hat Enterprise Linux release 9.3 (Plow)",
                "RedHat RedHat9 9 903",
            ),
            (
                "CentOS Linux release 7.9.2009 (Core)",
                "CentOS CentOS7 7 709",
            ),
            ("CentOS Stream release 9", "CentOS CentOS9 9 900"),
            ("Arch Linux", "LINUX LINUX0 0 0"),
        ] {
            let names = "OpSysName OpSysAndVer OpSysMajorVer OpSysVer";
            assert_eq!(values(&[(PLATFORM, &format!("os={os}"))], names), expected);
        }
    }

    #[test]
    fn processor_and_software_are_the_agents() {
        let arm = [
            (PLATFORM, "arch=aarch64,java=1.8.0_412,new=1,images=dir"),
            ("isolation", "none"),
        ];
        let names =
            "Arch Microarch has_avx2 HasJava JavaSpecificationVersion HasSandboxImage HasSIF";
        assert_eq!(values(&arm, names), "aarch64 - - true 1.8 true false");
        let intel = [(PLATFORM, "arch=x86_64,level=3,flags=avx avx2,images=")];
        assert_eq!(
            values(&intel, names),
            "X86_64 x86_64-v3 true - - false false"
        );
    }

    #[test]
    fn the_operators_attributes_override_detected_ones() {
        let names = "OpSysAndVer FileSystemDomain";
        let detected = (PLATFORM, "os=Debian GNU/Linux 12");
        assert_eq!(values(&[detected], names), "Debian12 n1");
        let set = [
            ("opsysandver", "Site1"),
            ("FileSystemDomain", "lab"),
            detected,
        ];
        assert_eq!(values(&set, names), "Site1 lab");
    }
}
