//! Turns the output of `probe.sh` into findings. It is pure.

use super::super::DoctorStatus::{Error, Skipped, Warning};
use super::super::{DoctorCheck, DoctorFinding};

/// Where a probe has run.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProbePlace<'a> {
    pub(super) node: &'a str,
    /// `None` on the host.
    pub(super) image: Option<&'a str>,
}

impl ProbePlace<'_> {
    pub(super) fn subject(self, part: &str) -> String {
        let image = self.image.map(|_| "in an image");
        let parts = [
            Some(self.node),
            Some(part).filter(|it| !it.is_empty()),
            image,
        ];
        Vec::from_iter(parts.into_iter().flatten()).join(", ")
    }
}

fn gpu(place: ProbePlace<'_>, number: &str, verdict: &str, detail: &str) -> DoctorFinding {
    let (subject, node) = (place.subject(&format!("GPU {number}")), place.node);
    let check = DoctorCheck("GPU", &subject);
    match (verdict, place.image) {
        ("ok", _) => check.ok("CUDA starts, and writes and reads its memory"),
        ("other-vendor", _) => check.finding(
            Skipped,
            "only NVIDIA's GPUs are tested",
            format!("run `srun -w {node} --gpus=1 rocminfo`"),
        ),
        ("no-python", None) => check.finding(
            Skipped,
            "the test needs python3",
            format!("install python3 on {node}"),
        ),
        ("no-python", Some(_)) => check.finding(
            Skipped,
            "the test needs python3",
            "name an image that has it with --test-image",
        ),
        ("no-library", None) => check.finding(
            Error,
            format!("the driver's library is missing: {detail}"),
            format!("install NVIDIA's driver with libcuda.so.1 on {node}"),
        ),
        ("no-library", Some(_)) => check.finding(
            Error,
            format!("the driver's library is missing: {detail}"),
            format!("run `nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml` on {node}"),
        ),
        ("no-start", _) => check.finding(
            Error,
            format!("CUDA does not start: {detail}"),
            format!(
                "on {node}, check that `nvidia-smi` works and that nvidia-modprobe is installed; \
                 after a driver update, reboot and generate the CDI specification again"
            ),
        ),
        _ => check.finding(
            Error,
            format!("it does not work: {detail}"),
            format!(
                "take it out with `allot node gpu deactivate {node} {number}`, and look for Xid \
                 errors in that node's kernel log"
            ),
        ),
    }
}

fn shared_memory(place: ProbePlace<'_>, verdict: &str, detail: &str) -> DoctorFinding {
    let subject = place.subject("");
    let check = DoctorCheck("shared memory", &subject);
    let fix = match (verdict, place.image) {
        ("ok", _) => return check.ok("a task writes 128 MiB to /dev/shm"),
        (_, None) => "free space in /dev/shm, or run `mount -o remount,size=50% /dev/shm` there",
        (_, Some(_)) => "upgrade the agent, which then sizes /dev/shm by a task's memory",
    };
    let message = format!("a task cannot write 128 MiB to /dev/shm: {detail}");
    check.finding(Error, message, fix)
}

fn rdma(place: ProbePlace<'_>, device: &str, verdict: &str, detail: &str) -> DoctorFinding {
    let subject = place.subject(device);
    let check = DoctorCheck("RDMA", &subject);
    match verdict {
        "ok" => check.ok("its port is active, and a task opens it and may lock any memory"),
        "none" => check.finding(
            Skipped,
            "the node has no RDMA device",
            "if it should have one, install rdma-core and load ib_uverbs",
        ),
        "down" => check.finding(
            Warning,
            "none of its ports is active",
            "unless it is unused, check the cable and the subnet manager with `ibstat`",
        ),
        "limited" => check.finding(
            Error,
            format!("a task may lock only {detail} KiB"),
            "run the agent as root, or give its unit LimitMEMLOCK=infinity",
        ),
        _ => check.finding(
            Error,
            format!("a task cannot open {detail}"),
            "install rdma-core, whose udev rules give that file the mode 0666",
        ),
    }
}

fn home(place: ProbePlace<'_>, verdict: &str, user: &str) -> DoctorFinding {
    let check = DoctorCheck("home", place.node);
    match verdict {
        "ok" => check.ok(format!("a task of {user} writes to your home directory")),
        "missing" => check.finding(
            Error,
            format!("a task of {user} cannot enter your home directory"),
            "mount it on the node, and give the user the same ids there",
        ),
        "unshared" => check.finding(
            Warning,
            "your home directory is another one there",
            "mount the shared one, or submit from another shared directory",
        ),
        _ => check.finding(
            Error,
            format!("a task of {user} cannot write to your home directory"),
            "mount it writable, and give the user the same ids there",
        ),
    }
}

/// The findings in a probe's output. Other lines, such as an entrypoint's, are ignored.
pub(super) fn read(place: ProbePlace<'_>, output: &str) -> Vec<DoctorFinding> {
    let finding = |line: &str| match Vec::from_iter(line.split('\t'))[..] {
        ["doctor", "gpu", number, verdict, detail] => Some(gpu(place, number, verdict, detail)),
        ["doctor", "shm", _, verdict, detail] => Some(shared_memory(place, verdict, detail)),
        ["doctor", "rdma", device, verdict, detail] => Some(rdma(place, device, verdict, detail)),
        ["doctor", "home", _, verdict, user] => Some(home(place, verdict, user)),
        _ => None,
    };
    output.lines().filter_map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::DoctorStatus;

    #[test]
    fn only_the_verdict_ok_passes_and_every_other_has_a_fix() {
        let reports = include_str!("probe.sh").split("report ").skip(1);
        let words = reports.map(|it| Vec::from_iter(it.split([' ', ';', '\n']).take(3)));
        let mut n_verdicts = 0;
        for (words, image) in words.flat_map(|it| [(it.clone(), None), (it, Some("debian"))]) {
            let line = format!("doctor\t{}\t0\t{}\tx", words[0], words[2]);
            let [finding] = &read(ProbePlace { node: "n1", image }, &line)[..] else {
                panic!("{line}");
            };
            assert_eq!(
                finding.status == DoctorStatus::Ok,
                words[2] == "ok",
                "{line}"
            );
            assert_eq!(finding.fix.is_none(), words[2] == "ok", "{line}");
            n_verdicts += 1;
        }
        assert!(n_verdicts > 30, "{n_verdicts}");
    }
}
