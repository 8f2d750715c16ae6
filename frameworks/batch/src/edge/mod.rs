//! The I/O layer around the queue's state machine.
//!
//! - [`service`]: the queue as a service of the SDK's runtime; `database`: its storage.
//! - `routes`: the endpoints and their permissions; [`serve`](mod@serve): the gRPC methods.
//! - `explain`: `/v1/why`. `schedules`: `/v1/schedules`. `summaries`: long lists of jobs.
//! - `command_jobs`: `/v1/jobs`. `slurm_jobs`: steps and requeues. `mail`: runs `sendmail`.
//! - `submission`: uploads and submissions; `dependencies`: checks the jobs that they wait for.
//! - [`http`]: the HTTP endpoints; [`output_paths`]: checks of the paths that jobs will write.
//! - [`transfer`]: fetches the output of ended runs from agents; [`output_files`]: writes it to
//!   local files.
//! - `submit_machines`: the location of each cluster's files; `kept_output`: output that waits for
//!   another machine; `submit_files`: access to that machine; `relocation`: a change of machine.
//! - [`spool`]: serves input files to remote agents.
//! - [`spool_dir`]: spooled files of remote submitters; [`left_in_queue`]: completed jobs that are
//!   left in the queue.
//! - [`job_log`]: a job's output; [`usage`]: its resource usage; [`chirp`]: its requests.
//! - `time_limits`: tells agents of a new one. `out_of_memory`: the last line of a killed script.
//! - `projects`: the snapshots of users' directories.
//! - [`dag_status`]: the progress of DAGs.
//! - [`permissions`]: access control for jobs.
//! - [`waiters`]: callers that wait for jobs to end; [`why`]: human-readable explanations.

pub(crate) mod chirp;
mod command_jobs;
mod dag_status;
mod database;
mod dependencies;
mod explain;
mod groups;
mod http;
mod job_log;
mod kept_output;
mod left_in_queue;
mod mail;
mod out_of_memory;
mod output_files;
mod output_paths;
pub(crate) mod permissions;
mod projects;
mod relocation;
mod routes;
mod schedules;
pub(crate) mod serve;
pub(crate) mod service;
mod slurm_jobs;
pub(crate) mod spool;
pub(crate) mod spool_dir;
mod spool_space;
mod submission;
mod submit_files;
mod submit_machines;
mod summaries;
mod time_limits;
pub(crate) mod transfer;
mod unfinished_output;
mod usage;
pub(crate) mod waiters;
pub(crate) mod why;

use crate::internal::core::framework::QueueRequest;
