//! External volumes: those of Docker's volume plugins, which Marathon calls `dvdi`.

use super::start::labels;
use crate::core::container::{AppContainer, AppExternalVolume, AppVolume, AppVolumeMode};
use crate::core::json::JsonFieldReader;
use crate::core::response::ValidationProblems;

/// Agents number external volumes with a single digit.
const VOLUMES_MAX: usize = 10;

const DRIVER: &str = "dvdi/driver";

pub(super) fn read(
    mut f: JsonFieldReader<'_>,
    p: &mut ValidationProblems,
) -> Option<AppExternalVolume> {
    let provider = f.text("provider", p).unwrap_or_default();
    if provider != "dvdi" {
        p.rule_error(
            f.field_path("provider"),
            "must be dvdi, for Docker's volume plugins; CSI is not supported yet",
        );
        return None;
    }
    let external = AppExternalVolume {
        provider,
        name: f.text("name", p).unwrap_or_default(),
        options: labels(&mut f, "options", p),
        size: f.integer("size", (1, 1 << 40), p),
        shared: f.flag("shared", p).unwrap_or(false),
    };
    if external
        .options
        .iter()
        .any(|(key, value)| key.contains([',', '=']) || value.contains(','))
    {
        p.rule_error(f.field_path("options"), "must not contain commas");
    }
    f.finish(p);
    Some(external)
}

/// Converts Docker's notation to external volumes: the parameter `volume-driver`, and volumes with
/// a name instead of a path.
pub(super) fn translate_docker_volumes(container: &mut AppContainer) {
    let Some(docker) = &mut container.docker else {
        return;
    };
    let Some(driver) = docker
        .parameters
        .extract_if(.., |p| p.key == "volume-driver")
        .last()
    else {
        return;
    };
    let named = docker.parameters.extract_if(.., |p| {
        matches!(p.key.as_str(), "volume" | "v")
            && !p.value.starts_with('/')
            && p.value.contains(':')
    });
    for parameter in named {
        let mut parts = parameter.value.split(':').map(str::to_owned);
        container.volumes.push(AppVolume::Host {
            host_path: parts.next().unwrap_or_default(),
            container_path: parts.next().unwrap_or_default(),
            mode: if parts.any(|mode| mode == "ro") {
                AppVolumeMode::Ro
            } else {
                AppVolumeMode::Rw
            },
        });
    }
    for volume in &mut container.volumes {
        if let AppVolume::Host {
            container_path,
            host_path,
            mode,
        } = volume.clone()
            && !host_path.starts_with('/')
        {
            // Docker does not make such volumes exclusive.
            let external = AppExternalVolume {
                name: host_path,
                provider: "dvdi".to_owned(),
                options: [(DRIVER.to_owned(), driver.value.clone())].into(),
                size: None,
                shared: true,
            };
            *volume = AppVolume::External {
                container_path,
                mode,
                external,
            };
        }
    }
}

/// Rejects external volumes that cannot be passed to an agent.
pub(super) fn check(container: &AppContainer, p: &mut ValidationProblems) {
    let mut n = 0;
    for (i, volume) in container.volumes.iter().enumerate() {
        let AppVolume::External {
            external,
            container_path,
            ..
        } = volume
        else {
            continue;
        };
        let at = format!("/container/volumes({i})/external");
        n += 1;
        if n > VOLUMES_MAX {
            p.rule_error(&at, format!("the limit is {VOLUMES_MAX} external volumes"));
        }
        if external.name.is_empty() {
            p.rule_error(
                format!("{at}/name"),
                "is undefined; specify the volume's name in its plugin",
            );
        }
        if external
            .options
            .get(DRIVER)
            .is_none_or(|name| name.split('/').any(|part| matches!(part, "" | "." | "..")))
        {
            p.rule_error(
                format!("{at}/options"),
                format!("must set {DRIVER:?} to a plugin name, such as rexray"),
            );
        }
        if let Some(Err(error)) = external.nfs() {
            p.rule_error(format!("{at}/options"), error.to_string());
        }
        let options = external
            .options
            .iter()
            .flat_map(|(key, value)| [key, value]);
        for text in options.chain([&external.name, container_path]) {
            super::start::check_text(&at, text, p);
        }
    }
}
