//! The settings, with units and defaults.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use allotment_framework_sdk::LeaseError;
use allotment_framework_sdk::election::check_lease;
use allotment_framework_sdk::runtime::Launch;
use allotment_framework_sdk::security::Credentials;
use allotment_types::Role;

use crate::core::options::SHUTDOWN_DELAY_MAX;

/// Settings of one services process.
#[derive(Debug, Clone, PartialEq)]
pub struct ServicesConfig {
    /// The master's URL, for example `http://127.0.0.1:5050`.
    pub master: String,
    /// The address to listen on.
    pub ip: IpAddr,
    /// The port to listen on; 0 picks a free one.
    pub port: u16,
    /// The `http://host:port` at which others reach this process. `None` means the listening
    /// address.
    pub advertised_url: Option<String>,
    /// The framework's name; also the namespace of its state in the masters' store.
    pub name: String,
    /// The role to take offers in; apps may only name this one.
    pub role: Role,
    /// Replaces `role` in an installation that starts without state, and is persisted from then on.
    pub role_if_new: Option<Role>,
    /// The Unix user that tasks run as when their app names none.
    pub user: String,
    /// How long the master keeps tasks while no services process is connected.
    pub failover_timeout: Duration,
    /// How long a silent process keeps leadership among the processes with one name.
    ///
    /// The default of 10 s is Marathon's ZooKeeper session timeout, and outlasts a failover of the
    /// leading master.
    pub leader_lease: Duration,
    /// Other processes with this name are ruled out by other means, so leadership is taken over
    /// immediately from the previous holder.
    pub alone: bool,
    /// The first service port that is assigned to port definitions with port 0.
    pub service_port_min: u16,
    /// The last such service port.
    pub service_port_max: u16,
    /// How long offers that fit no waiting app are declined.
    pub decline_for: Duration,
    /// A launch without any status update for this long is killed and retried.
    pub launch_timeout: Duration,
    /// The retry interval for an unconfirmed kill.
    pub kill_retry: Duration,
    /// How often all tasks are reconciled with the master.
    pub reconcile_interval: Duration,
    /// How many deployments may run at once.
    pub deployments_max: usize,
    /// How long before an agent's maintenance window its instances are replaced elsewhere. Nothing
    /// new is launched there from then on.
    pub leave_ahead: Duration,
    /// How long an instance keeps running after it is withdrawn from load balancers, unless its
    /// app sets another time.
    pub shutdown_delay: Duration,
    /// Whether instances that are concentrated on one agent are moved.
    pub rebalance: bool,
    /// The directory with one file per secret that apps may use. All processes with this name need
    /// the same contents, since any may lead. With `None`, apps with secrets are rejected.
    pub secrets_dir: Option<PathBuf>,
    /// This process's certificate and trusted CAs. Without any, all traffic is plaintext and
    /// unauthenticated.
    pub credentials: Credentials,
}

impl Default for ServicesConfig {
    fn default() -> Self {
        Self {
            master: "http://127.0.0.1:5050".to_owned(),
            ip: IpAddr::V4(Ipv4Addr::LOCALHOST),
            port: 8080,
            advertised_url: None,
            name: "services".to_owned(),
            role: Role::star(),
            role_if_new: None,
            user: std::env::var("USER").unwrap_or_else(|_| "root".to_owned()),
            // Marathon's default. A week is long enough to notice that the framework is down.
            failover_timeout: Duration::from_secs(7 * 24 * 3600),
            leader_lease: Duration::from_secs(10),
            alone: false,
            service_port_min: 10_000,
            service_port_max: 20_000,
            decline_for: Duration::from_secs(120),
            launch_timeout: Duration::from_secs(300),
            kill_retry: Duration::from_secs(30),
            reconcile_interval: Duration::from_secs(600),
            deployments_max: 100,
            // Time for an app of ten instances that are replaced one by one, a minute each.
            leave_ahead: Duration::from_secs(15 * 60),
            // Traefik applies a change within 2 s. The rest is for requests in progress.
            shutdown_delay: Duration::from_secs(5),
            rebalance: true,
            secrets_dir: None,
            credentials: Credentials::none(),
        }
    }
}

impl From<Launch> for ServicesConfig {
    fn from(launch: Launch) -> Self {
        Self {
            master: launch.masters.join(","),
            ip: launch.listen.ip(),
            port: launch.listen.port(),
            advertised_url: launch.advertised_url,
            role: launch.role,
            role_if_new: launch.role_if_new,
            user: launch.user,
            leader_lease: launch.leader_lease,
            alone: launch.is_local,
            credentials: launch.credentials,
            ..Self::default()
        }
    }
}

/// An invalid setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServicesConfigError {
    /// The master's address is not a URL.
    #[error("master {master:?} is not an http:// URL; use a URL such as http://127.0.0.1:5050")]
    Master {
        /// The given value.
        master: String,
    },
    /// The advertised address is not a URL.
    #[error(
        "advertised_url {url:?} is invalid; use the http://host:port at which others reach \
         this process"
    )]
    Advertised {
        /// The given value.
        url: String,
    },
    /// The leader lease is invalid.
    #[error(transparent)]
    Lease(#[from] LeaseError),
    /// The service port range is empty or starts at 0.
    #[error(
        "service_port_min {min} must not exceed service_port_max {max} and must be above 0; \
         Marathon uses 10000 and 20000"
    )]
    ServicePorts {
        /// The first port.
        min: u16,
        /// The last port.
        max: u16,
    },
    /// The name is empty, but the store needs a namespace.
    #[error(
        "name is empty; set a name such as \"services\", which identifies the framework and its \
         state in the store"
    )]
    Name,
    /// The shutdown delay is longer than an hour.
    #[error("shutdown_delay is {} s; the limit is {} s", delay.as_secs(), SHUTDOWN_DELAY_MAX.as_secs())]
    ShutdownDelay {
        /// The given value.
        delay: Duration,
    },
    /// An interval is zero, which would cause a busy loop.
    #[error("{setting} is 0 s; the minimum is 1 ms")]
    Zero {
        /// The setting's name.
        setting: &'static str,
    },
}

impl ServicesConfig {
    /// Checks the settings and their relations.
    ///
    /// # Errors
    /// A [`ServicesConfigError`] for the first invalid setting.
    pub fn validate(&self) -> Result<(), ServicesConfigError> {
        if !self.master.starts_with("http://") || self.master.len() <= "http://".len() {
            return Err(ServicesConfigError::Master {
                master: self.master.clone(),
            });
        }
        if let Some(url) = &self.advertised_url
            && (!url.starts_with("http://") || url.len() <= "http://".len())
        {
            let url = url.clone();
            return Err(ServicesConfigError::Advertised { url });
        }
        check_lease(self.leader_lease)?;
        if self.service_port_min == 0 || self.service_port_min > self.service_port_max {
            return Err(ServicesConfigError::ServicePorts {
                min: self.service_port_min,
                max: self.service_port_max,
            });
        }
        if self.name.is_empty() {
            return Err(ServicesConfigError::Name);
        }
        if self.shutdown_delay > SHUTDOWN_DELAY_MAX {
            let url = self.shutdown_delay;
            return Err(ServicesConfigError::ShutdownDelay { delay: url });
        }
        for (setting, value) in [
            ("launch_timeout", self.launch_timeout),
            ("kill_retry", self.kill_retry),
            ("reconcile_interval", self.reconcile_interval),
        ] {
            if value < Duration::from_millis(1) {
                return Err(ServicesConfigError::Zero { setting });
            }
        }
        Ok(())
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{ServicesConfig as Config, ServicesConfigError as ConfigError};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_work() {
        assert_eq!(ServicesConfig::default().validate(), Ok(()));
    }

    #[test]
    fn a_backwards_port_range_names_both_ends() {
        let config = ServicesConfig {
            service_port_min: 20,
            service_port_max: 10,
            ..ServicesConfig::default()
        };
        let error = config.validate().unwrap_err().to_string();
        assert!(error.contains("20") && error.contains("10"), "{error}");
    }
}
