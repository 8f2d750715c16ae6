//! Checks the agent's settings against each other and against the host's disks.

use crate::config::{AgentConfig, AgentConfigError, address_v6};
use crate::offered::check_roots;

impl AgentConfig {
    /// Checks that the settings make sense together.
    ///
    /// # Errors
    /// [`AgentConfigError`] with the names and values of the settings that do not.
    pub fn validate(&self) -> Result<(), AgentConfigError> {
        let zero = |name, example| Err(AgentConfigError::Zero { name, example });
        if self.reconnect_min.is_zero() {
            return zero("reconnect_min", "100ms");
        }
        let (registration, recovery) = (self.executor_registration_timeout, self.recovery_timeout);
        if registration.is_zero() {
            return zero("executor_registration_timeout", "1m");
        }
        if self.executor_reregistration_timeout > recovery {
            return Err(AgentConfigError::Exceeds {
                smaller_name: "executor_reregistration_timeout",
                smaller: self.executor_reregistration_timeout,
                larger_name: "recovery_timeout",
                larger: recovery,
            });
        }
        if self
            .oversubscription
            .is_some_and(|o| o.evict_after.is_zero())
        {
            return zero("evict_starved_after", "30s");
        }
        if self.pids_max == 0 {
            return zero("pids_max", "4096");
        }
        if self.log_size_max == Some(0) {
            return zero("log_size_max", "10MB");
        }
        if !(0.0..=1.0).contains(&self.gc_disk_headroom) {
            let value = self.gc_disk_headroom;
            return Err(AgentConfigError::Headroom { value });
        }
        if self.disk_watch_interval.is_zero() {
            return zero("disk_watch_interval", "1min");
        }
        if self.isolators.disk_watch_interval.is_zero() {
            return zero("container_disk_watch_interval", "15s");
        }
        if self.fetches_max == 0 {
            return zero("fetches_max", "8");
        }
        if self.reconnect_min > self.reconnect_max {
            return Err(AgentConfigError::Exceeds {
                smaller_name: "reconnect_min",
                smaller: self.reconnect_min,
                larger_name: "reconnect_max",
                larger: self.reconnect_max,
            });
        }
        self.lifecycle.validate()?;
        self.validate_names()?;
        check_roots(&self.resources.resources, &self.work_dir).map_err(AgentConfigError::Disk)?;
        if self.masters.is_empty() {
            return Err(AgentConfigError::NoMaster);
        }
        for address in &self.masters {
            let uri = address.parse::<http::Uri>().ok();
            let is_valid = uri.is_some_and(|uri| {
                uri.scheme_str() == Some("http")
                    && uri.host().is_some_and(|host| !host.is_empty())
                    && uri.port_u16().is_some_and(|port| port != 0)
            });
            if !is_valid {
                return Err(AgentConfigError::MasterAddress {
                    address: address.clone(),
                });
            }
        }
        for name in [
            Self::ISOLATION_ATTRIBUTE,
            Self::ENDS_AT_ATTRIBUTE,
            Self::EPHEMERAL_ATTRIBUTE,
            allotment_images::host_access::ATTRIBUTE,
        ] {
            if self.attributes.has(name) {
                let name = name.to_owned();
                return Err(AgentConfigError::ReservedAttribute { name });
            }
        }
        Ok(())
    }

    fn validate_names(&self) -> Result<(), AgentConfigError> {
        if self.work_dir.as_os_str().is_empty() {
            return Err(AgentConfigError::EmptyWorkDir);
        }
        let reject = |name, value: &str, example| {
            Err(AgentConfigError::Host {
                name,
                value: value.to_owned(),
                example,
            })
        };
        let is_invalid = |c: char| c.is_whitespace() || c.is_control() || c == '/';
        match self.hostname.as_deref() {
            Some(name) if name.is_empty() || name.contains(is_invalid) => {
                return reject("hostname", name, "node7");
            }
            _ => {}
        }
        let is_invalid = |c: char| !c.is_alphanumeric() && !['.', '-', '_'].contains(&c);
        match self.advertise.as_deref() {
            Some(name) if address_v6(name).is_some() => Ok(()),
            Some(name) if name.is_empty() || name.contains(is_invalid) => {
                reject("advertise", name, "10.0.0.7, without scheme and port")
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Duration;

    use super::*;

    #[test]
    fn invalid_master_address_is_rejected_and_named() {
        for address in [
            "",
            "localhost:5050",
            "http://",
            "http://a",
            "https://a:1",
            "x y",
        ] {
            let config = AgentConfig {
                masters: vec![address.to_owned()],
                ..AgentConfig::default()
            };
            let error = config.validate().unwrap_err().to_string();
            assert!(error.contains(&format!("{address:?}")), "{error}");
        }
        AgentConfig::default().validate().unwrap();
    }

    #[test]
    fn invalid_host_names_are_rejected_with_an_example() {
        let with = |hostname: &str, advertise: &str| AgentConfig {
            hostname: Some(hostname.to_owned()),
            advertise: Some(advertise.to_owned()),
            ..AgentConfig::default()
        };
        for name in ["", " ", "node 7", "a/b"] {
            let error = with(name, "a").validate().unwrap_err().to_string();
            assert!(error.contains(&format!("hostname is {name:?}")), "{error}");
        }
        for name in ["", "http://10.0.0.7", "10.0.0.7:5051", "a b"] {
            let error = with("a", name).validate().unwrap_err().to_string();
            assert!(error.contains(&format!("advertise is {name:?}")), "{error}");
        }
        for name in ["node-7.example", "10.0.0.7", "::1", "[::1]"] {
            assert!(with("a", name).validate().is_ok(), "{name}");
        }
        let config = AgentConfig {
            work_dir: PathBuf::new(),
            ..AgentConfig::default()
        };
        assert!(matches!(
            config.validate(),
            Err(AgentConfigError::EmptyWorkDir)
        ));
    }

    #[test]
    fn contradicting_settings_are_refused_with_both_values() {
        let config = AgentConfig {
            reconnect_min: Duration::from_secs(20),
            ..AgentConfig::default()
        };
        assert_eq!(
            config.validate().unwrap_err().to_string(),
            "reconnect_min 20s must not exceed reconnect_max 10s"
        );
    }
}
