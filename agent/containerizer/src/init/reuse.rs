//! Prepares an init for its next container.

use std::os::fd::OwnedFd;

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::signal::Signal;

use super::super::protocol::journal::JOURNAL_FD;
use super::super::protocol::messages::LaunchRequest;
use super::super::protocol::plan::{add_wrapper, startup_steps, task_plan};
use super::super::sys;
use super::super::sys::{IpcWatch, SpawnStage};
use super::next::ReceivedLaunch;
use super::process::{BASE_MOUNTS_FD, launcher_is_gone};
use super::sealed::SealedInit;
use super::task::{ContainerInit, log_settings};

impl ContainerInit {
    /// Becomes the init of another container with the same isolation as the previous one.
    pub(super) fn reuse_for(
        &mut self,
        received: ReceivedLaunch,
        may_seal: bool,
    ) -> Result<(), (SpawnStage, Errno)> {
        let ReceivedLaunch {
            launch,
            cgroup_handles,
            journal,
            lock,
            network,
            trees,
        } = received;
        // The journal may have been replaced by another file.
        let _ = sys::move_fd_to(journal, JOURNAL_FD);
        let uuid = uuid::Uuid::try_parse(&launch.name).map(|id| id.as_u128());
        self.container = uuid.map_err(|_| (SpawnStage::Journal, Errno::EINVAL))?;
        self.logs = log_settings(&launch);
        self.may_be_short = launch.may_be_short();
        // The launcher has already built the same plan and would have rejected an invalid one.
        let mut hardening = self.task.hardening().clone();
        let failed = |errno| (SpawnStage::Mount, errno);
        if may_seal && self.sealed.is_none() {
            self.recreated_namespaces &= CloneFlags::CLONE_NEWIPC;
            if !self.recreated_namespaces.is_empty() {
                unshare(self.recreated_namespaces).map_err(failed)?;
                self.ipc_watch = IpcWatch::new();
            }
            self.sealed = Some(SealedInit::new(&mut hardening)?);
            self.mounts = None;
        }
        let user_namespace = self.task.take_user_namespace();
        let wrapper = self.task.take_wrapper();
        self.task = task_plan(
            &launch,
            cgroup_handles,
            self.open_files,
            !self.pid_namespace,
            hardening,
        )
        .and_then(|task| Ok(task.with_startup(startup_steps(&launch)?)))
        .and_then(|task| match wrapper {
            Some(wrapper) => add_wrapper(task, &launch, wrapper),
            None => Ok(task),
        })
        .map_err(|_| (SpawnStage::Exec, Errno::EINVAL))?
        .with_user_namespace(user_namespace);
        self.record_in_journal()
            .map_err(|errno| (SpawnStage::Journal, errno))?;
        drop(lock);
        if self.warm_root.is_some() {
            self.network = network;
            return self.switch_root(&launch, trees);
        }
        if self.mounts.is_some() {
            setns(sys::borrow_fd(BASE_MOUNTS_FD), CloneFlags::CLONE_NEWNS).map_err(failed)?;
        }
        self.ipc_watch.take_if(|watch| !watch.is_empty());
        if self.ipc_watch.is_none() && !self.recreated_namespaces.is_empty() {
            unshare(self.recreated_namespaces).map_err(failed)?;
        }
        if let Some(mounts) = &mut self.mounts {
            mounts.adopt_trees(trees.into_iter(), &launch);
            mounts.mount_per_container()?;
            mounts.close_trees();
        }
        Ok(())
    }

    /// Gives the root of this init's image to its next container.
    fn switch_root(
        &mut self,
        launch: &LaunchRequest,
        trees: Vec<OwnedFd>,
    ) -> Result<(), (SpawnStage, Errno)> {
        self.hostname.clone_from(&launch.hostname);
        self.enter_network()?;
        if let Some(root) = &mut self.warm_root {
            root.switch_to(launch, trees)?;
        }
        // Creating a mount point as another user clears the parent-death signal.
        if self.exits_with_launcher.is_some() {
            let _ = prctl::set_pdeathsig(Signal::SIGKILL);
            if launcher_is_gone() {
                sys::exit_now(1);
            }
        }
        Ok(())
    }
}
