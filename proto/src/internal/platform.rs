//! The attribute `allot.platform`, which describes an agent's processor, distribution and software
//! as `key=value` pairs between commas.
//!
//! It is one attribute because every offer repeats it. Users match its text in constraints, so the
//! keys and their order are fixed. What the agent itself supports is in [`super::features`].

use std::fmt::{self, Write as _};

use super::features::{PROJECTS, USER_CACHES};

/// The name of the attribute.
pub const ATTRIBUTE: &str = "allot.platform";

/// The pair that stands for the feature [`PROJECTS`] up to release 0.3.0.
pub const PROJECTS_PAIR: (&str, &str) = ("projects", "1");
/// The pair that stands for the feature [`USER_CACHES`] up to release 0.3.0.
pub const USER_CACHES_PAIR: (&str, &str) = ("caches", "1");

/// Agents and masters of 0.3.0 state these features only here, and its frameworks look only here.
const FEATURE_PAIRS: [(&str, (&str, &str)); 2] =
    [(PROJECTS, PROJECTS_PAIR), (USER_CACHES, USER_CACHES_PAIR)];

/// Values come from files on the host, and must not inflate every offer.
const VALUE_CHARS_MAX: usize = 80;

/// A list of words with spaces between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Words<'a>(pub &'a str);

impl<'a> Words<'a> {
    pub fn iter(self) -> impl Iterator<Item = &'a str> {
        self.0.split_whitespace()
    }

    pub fn contains(self, word: &str) -> bool {
        self.iter().any(|it| it == word)
    }

    pub fn is_empty(self) -> bool {
        self.iter().next().is_none()
    }
}

/// The facts about an agent's host. A fact is `None` if the agent does not state it.
///
/// [`fmt::Display`] writes the attribute's text for an agent of this release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Platform<'a> {
    /// The architecture as Rust names it, such as `x86_64`.
    pub arch: Option<&'a str>,
    /// The distribution's name and version.
    pub os: Option<&'a str>,
    /// The level of the x86-64 psABI, from 1 to 4.
    pub level: Option<u8>,
    /// The processor's flags, among those that HTCondor advertises.
    pub flags: Option<Words<'a>>,
    /// The version of Java, which is empty if the runtime does not state it.
    pub java: Option<&'a str>,
    /// The vendor of Java.
    pub jvm: Option<&'a str>,
    /// The suffixes of the programs `python*`, such as `3.12` and `3`.
    pub python: Option<Words<'a>>,
    /// Whether the host has Node.js.
    pub node: Option<bool>,
    /// The image formats, of `dir` and `sif`. It is empty if the agent cannot run images.
    pub images: Option<Words<'a>>,
}

impl<'a> Platform<'a> {
    /// Reads the attribute's text, if the agent has one, without allocating.
    ///
    /// It skips what it does not understand, which may come from a newer agent or from an operator.
    pub fn parse(text: Option<&'a str>) -> Self {
        let mut platform = Self::default();
        for (key, value) in pairs(text.unwrap_or_default()) {
            match key {
                "arch" => platform.arch = Some(value),
                "os" => platform.os = Some(value),
                "level" => platform.level = value.parse().ok(),
                "flags" => platform.flags = Some(Words(value)),
                "java" => platform.java = Some(value),
                "jvm" => platform.jvm = Some(value),
                "python" => platform.python = Some(Words(value)),
                "node" => platform.node = value.parse().ok(),
                "images" => platform.images = Some(Words(value)),
                _ => {}
            }
        }
        platform
    }
}

impl fmt::Display for Platform<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = self.level.map(|it| it.to_string());
        let features = FEATURE_PAIRS.map(|(_, (key, value))| (key, Some(value)));
        let all = [("arch", self.arch)].into_iter().chain(features).chain([
            ("os", self.os),
            ("level", level.as_deref()),
            ("flags", self.flags.map(|it| it.0)),
            ("java", self.java),
            ("jvm", self.jvm),
            ("python", self.python.map(|it| it.0)),
            (
                "node",
                self.node.map(|it| if it { "true" } else { "false" }),
            ),
            ("images", self.images.map(|it| it.0)),
        ]);
        let stated = all.filter_map(|(key, value)| Some((key, value?)));
        for (at, (key, value)) in stated.enumerate() {
            write!(f, "{}{key}=", if at == 0 { "" } else { "," })?;
            let allowed = value.chars().filter(|c| *c != ',' && !c.is_control());
            (allowed.take(VALUE_CHARS_MAX)).try_for_each(|c| f.write_char(c))?;
        }
        Ok(())
    }
}

/// Whether the attribute's text states a feature in the way of release 0.3.0.
pub(super) fn states_feature(text: &str, feature: &str) -> bool {
    let mut known = FEATURE_PAIRS.iter();
    known.any(|(name, pair)| *name == feature && pairs(text).any(|it| it == *pair))
}

fn pairs(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.split(',').filter_map(|pair| pair.split_once('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_is_that_of_0_3_0() {
        let text = "arch=x86_64,projects=1,caches=1,os=Debian GNU/Linux 12,level=2,\
                    flags=ssse3 sse4_1 sse4_2,java=17.0.15,jvm=Debian,python=3.11 3,node=false,\
                    images=dir sif";
        let platform = Platform {
            arch: Some("x86_64"),
            os: Some("Debian GNU/Linux 12"),
            level: Some(2),
            flags: Some(Words("ssse3 sse4_1 sse4_2")),
            java: Some("17.0.15"),
            jvm: Some("Debian"),
            python: Some(Words("3.11 3")),
            node: Some(false),
            images: Some(Words("dir sif")),
        };
        assert_eq!(Platform::parse(Some(text)), platform);
        assert_eq!(platform.to_string(), text);
    }

    #[test]
    fn generated_platforms_survive_a_round_trip() {
        let texts = ["", "a", "3.12 3", "a=b", " é ", "projects=0"];
        for seed in 0..1000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let [arch, os, flags, java, jvm, python, images] =
                [(); 7].map(|()| random.choice(texts).filter(|_| random.bool()));
            let platform = Platform {
                arch,
                os,
                level: random.bool().then(|| random.u8(1..=4)),
                flags: flags.map(Words),
                java,
                jvm,
                python: python.map(Words),
                node: random.bool().then(|| random.bool()),
                images: images.map(Words),
            };
            let text = platform.to_string();
            assert_eq!(Platform::parse(Some(&text)), platform, "seed {seed}");
        }
    }

    #[test]
    fn a_value_is_cut_and_cannot_add_a_pair() {
        let long = format!("a,node=true\n{}", "é".repeat(100));
        let platform = Platform {
            os: Some(&long),
            ..Platform::default()
        };
        let expected = format!("projects=1,caches=1,os=anode=true{}", "é".repeat(70));
        assert_eq!(platform.to_string(), expected);
    }

    #[test]
    fn what_is_not_understood_is_skipped() {
        for text in [None, Some("rack 7"), Some("new=1,level=high,,node=maybe")] {
            assert_eq!(Platform::parse(text), Platform::default());
        }
    }
}
