//! The released paths of the modules that the product has under `internal`.

pub mod client {
    pub use crate::internal::client::{
        BatchClientError, BatchConnection, BatchGrpcClient, CommandOutput, Connect, OutputTone,
        StatusToError, UserHeaderInterceptor, parse, parse_job,
    };
    #[doc(hidden)]
    pub use crate::internal::client::{
        BatchClientError as Failure, BatchConnection as Batch, BatchGrpcClient as Client,
        CommandOutput as Output, OutputTone as Tone, StatusToError as Explain,
        UserHeaderInterceptor as AsUser, parse_job as one,
    };
    pub mod account {
        pub use crate::internal::client::account::{all, set};
    }
    pub mod failover {
        pub use crate::compat::functions::{describe_machine, submit_request};
        pub use crate::internal::client::failover::Reconnection;
    }
    pub mod fetch {
        pub use crate::compat::functions::fetch;
        pub use crate::internal::client::fetch::{FetchReport, FetchScope, is_waiting, take_notes};
    }
    pub mod history {
        pub use crate::internal::client::history::HistoryJobRequest;
    }
    pub mod interactive {
        pub use crate::internal::client::interactive::{
            InterruptSignals, remove_cluster, user_shell,
        };
    }
    pub mod projects {
        pub use crate::internal::client::projects::upload;
    }
    pub mod submit {
        pub use crate::compat::functions::{expand_source as expand, submit_cluster, submit_file};
        pub use crate::internal::client::submit::SubmitFileSource;
        #[doc(hidden)]
        pub use crate::internal::client::submit::SubmitFileSource as Source;
    }
    pub mod summaries {
        pub use crate::internal::client::summaries::{resuming, wait_for_cluster};
    }
}

pub mod command_job {
    pub use crate::internal::command_job::{
        CommandJob, CommandJobError, accounting_group, requirements,
    };
}

pub mod core {
    #[doc(hidden)]
    pub use self::{output_transfer as outcome, spool as kept};
    pub use crate::compat::queue::{QueueCore, QueueEffects, QueueInput};
    #[doc(hidden)]
    pub use crate::compat::queue::{
        QueueCore as Core, QueueEffects as Effects, QueueInput as Input,
    };
    pub use crate::compat::records::{QueueRecord, StoredQueue};
    #[doc(hidden)]
    pub use crate::compat::records::{QueueRecord as Record, StoredQueue as Durable};
    pub use crate::internal::core::{
        ARCHIVE_PREFIX, FinishedJob, InvalidQueueRequest, JobAction, JobContainerError, JobOrder,
        JobSpecError, NODES_MAX, OutputRoute, OutputTransfer, OutputTransferError, QueueCounters,
        QueueEffect, QueueRejection, QueueReply, QueueSettings, QueueTicket, SPOOL_SCHEME,
        TransferFile, UnknownJobOrder, machine, scalar,
    };
    #[doc(hidden)]
    pub use crate::internal::core::{
        ARCHIVE_PREFIX as ARCHIVE, FinishedJob as Ended, JobAction as Action,
        OutputTransfer as Transfer, OutputTransferError as TransferProblem,
        QueueCounters as Counts, QueueEffect as Effect, QueueRejection as Refusal,
        QueueReply as Answer, QueueSettings as Settings, QueueTicket as Ticket,
    };
    pub mod accounts {
        pub use crate::internal::core::accounts::{SetAccountError, StoredAccount};
    }
    pub mod checkpoints {
        pub use crate::internal::core::checkpoints::FILES;
    }
    pub mod chirp {
        pub use crate::compat::functions::is_enabled;
        #[doc(hidden)]
        pub use crate::internal::core::chirp::is_unrestricted as is_open;
        pub use crate::internal::core::chirp::{Chirp, WANT_IO_PROXY, is_unrestricted};
    }
    pub mod event_log {
        #[doc(hidden)]
        pub use crate::internal::core::event_log::JobLogEvent as Event;
        pub use crate::internal::core::event_log::{JobLogEvent, TEXT_MAX, write};
    }
    pub mod eviction {
        pub use crate::internal::core::eviction::Eviction;
    }
    pub mod factory {
        pub use crate::compat::records::StoredFactory;
    }
    pub mod framework {
        pub use crate::compat::queue::QueueRequest;
        #[doc(hidden)]
        pub use crate::compat::queue::QueueRequest as Request;
    }
    pub mod handover {
        pub use crate::internal::core::handover::{
            Handover, HandoverCandidate, HandoverTimes, LeaderWork, decide,
        };
    }
    pub mod idle {
        pub use crate::internal::core::idle::{IdleJobs, IdleOrderKey};
        #[doc(hidden)]
        pub use crate::internal::core::idle::{IdleJobs as Idle, IdleOrderKey as Place};
    }
    pub mod job {
        pub use crate::compat::functions::{file_transfer, n_nodes};
        pub use crate::compat::jobs::{BatchJob, JobCluster};
        #[doc(hidden)]
        pub use crate::compat::jobs::{BatchJob as Job, JobCluster as Cluster};
        pub use crate::internal::core::job::{
            ALLOW_REVOCABLE, AccountCharge, ActiveRun, BatchJobState, JobKey, JobRun, JobSize,
            KeptOutput, NodeState, ParallelNode, RunEnding, RunExit, default_cpus_milli,
        };
        #[doc(hidden)]
        pub use crate::internal::core::job::{
            ActiveRun as Running, BatchJobState as State, JobRun as Run, JobSize as Size,
            ParallelNode as Node, RunEnding as Ending, RunExit as Exit,
        };
    }
    pub mod job_ad {
        pub use crate::compat::functions::{
            from_view, is_left_in_queue, partial_from_view, view_as_submitted,
        };
        #[doc(hidden)]
        pub use crate::compat::functions::{
            from_view as of, is_left_in_queue as stays, partial_from_view as part,
            view_as_submitted as submitted,
        };
        #[doc(hidden)]
        pub use crate::internal::core::job_ad::SUMMARY_ATTRIBUTES as BRIEF;
        pub use crate::internal::core::job_ad::{SUMMARY_ATTRIBUTES, status};
    }
    pub mod output_transfer {
        pub use crate::internal::core::output_transfer::{
            OutputSelection, WantedOutput, changed_files, is_inside_sandbox, is_plain_name,
        };
        #[doc(hidden)]
        pub use crate::internal::core::output_transfer::{
            OutputSelection as What, WantedOutput as Wanted, changed_files as changed,
            is_inside_sandbox as is_inside, is_plain_name as is_plain,
        };
    }
    pub mod plugins {
        #[doc(hidden)]
        pub use crate::internal::core::plugins::ERROR_FILE as ERROR;
        pub use crate::internal::core::plugins::{CURL, ERROR_FILE, scheme};
    }
    pub mod record {
        pub use crate::compat::records::{
            QueueRecord, StoredChanges, StoredCluster, StoredEnd, StoredJob, StoredQueue,
        };
        #[doc(hidden)]
        pub use crate::compat::records::{QueueRecord as Record, StoredQueue as Durable};
        pub use crate::internal::core::record::{
            FinishedJobOutcome, StoredEnding, StoredExit, StoredRun,
        };
    }
    pub mod remote_files {
        pub use crate::internal::core::remote_files::FileLocation;
    }
    pub mod schedules {
        pub use crate::compat::queue::{ScheduleChange, ScheduleRequest};
        pub use crate::compat::records::StoredSchedule;
        pub use crate::internal::core::schedules::{
            SCHEDULES_MAX, ScheduleRejection, ScheduleRunState, StoredScheduleRun,
        };
    }
    pub mod sharing {
        pub use crate::internal::core::sharing::{
            DirectFileAccess, FILE_SYSTEM_DOMAIN, FileSharing,
        };
        #[doc(hidden)]
        pub use crate::internal::core::sharing::{
            DirectFileAccess as Direct, FileSharing as Sharing,
        };
    }
    pub mod spool {
        #[doc(hidden)]
        pub use crate::compat::functions::spool_dir_name as folder_name;
        pub use crate::compat::functions::{inputs, spool_dir_name};
        pub use crate::internal::core::spool::{JobFileAccess, rebase_path};
        #[doc(hidden)]
        pub use crate::internal::core::spool::{JobFileAccess as Access, rebase_path as below};
    }
    pub mod submit_machine {
        pub use crate::internal::core::submit_machine::{
            ClusterPaths, DirectoryIdentity, SubmitMachine,
        };
    }
    pub mod summary {
        pub use crate::internal::core::summary::SummaryFilter;
    }
    pub mod usage {
        #[doc(hidden)]
        pub use crate::internal::core::usage::RunUsageSample as Sample;
        pub use crate::internal::core::usage::{RunUsageSample, UsageRound};
    }
    pub mod view {
        pub use crate::compat::functions::history_view;
        #[doc(hidden)]
        pub use crate::compat::functions::history_view as past;
        pub use crate::internal::core::view::JobSelectionSet;
        #[doc(hidden)]
        pub use crate::internal::core::view::JobSelectionSet as Meant;
    }
}

pub mod job_options {
    pub use crate::compat::options::{get, has_any, policy_text, set};
    pub use crate::internal::job_options::{
        ARRAY_INDICES, ARRAY_THROTTLE, CONTAINER_WORKDIR, DEPENDENCIES, REMOVE_IF_UNSATISFIABLE,
        SLURM_JOB, SLURM_MAIL, SLURM_NODES, TIME_LIMIT,
    };
    pub mod array {
        pub use crate::internal::job_options::array::{
            ARRAY_LEN_MAX, ArrayError, ArrayIndices, ArrayRequest, INDEX_MAX, format_indices,
        };
    }
    pub mod dependency {
        pub use crate::internal::job_options::dependency::{
            CONDITIONS_MAX, Dependencies, DependencyError, DependencyKind, JobCondition,
        };
    }
    pub mod file_pattern {
        pub use crate::internal::job_options::file_pattern::FileNameValues;
    }
    pub mod mail {
        pub use crate::internal::job_options::mail::{MailRequest, MailRequestError};
    }
    pub mod nodes {
        pub use crate::compat::options::set_nodes;
        pub use crate::internal::job_options::nodes::{
            MemoryRequest, NodeAmounts, NodeMachine, NodeRequest, PlacedNode, SIZED_AT_START,
            TASKS_PER_NODE_MAX, spread,
        };
    }
    pub mod slurm {
        pub use crate::internal::job_options::slurm::{
            AllocatedNode, ArrayMembership, KILL_WAIT, LAUNCH_VARIABLE, NODE_COMMAND,
            NODE_CPUS_LABEL, NodeFailure, NodeLaunch, STEPS_PREFIX, SlurmJob, WarningSignal,
            long_duration, state_names,
        };
    }
}

pub mod project {
    pub use crate::internal::project::{JobProject, ProjectResults, SnapshotView};
}

pub mod protocol {
    pub use crate::internal::protocol::{
        DEFERRED_HEADER, ORIGIN_HEADER, Relocation, UID_HEADER, is_interrupted,
    };
}

pub mod store {
    pub use crate::compat::store::{HistoryJob, HistoryReader, QueueStore};
    #[doc(hidden)]
    pub use crate::compat::store::{
        HistoryJob as Past, HistoryReader as Reader, QueueStore as Store,
    };
    pub use crate::internal::store::QueueStoreError;
    #[doc(hidden)]
    pub use crate::internal::store::QueueStoreError as StoreError;
}

pub mod submit {
    #[doc(hidden)]
    pub use self::submit_host as world;
    pub use crate::compat::functions::{expand, expand_as};
    pub use crate::compat::jobs::Submission;
    pub use crate::internal::submit::{
        JOBS_MAX, LIST_MAX, LocalSubmitEnvironment, SubmissionForm, SubmitEnvironment,
        SubmitFileError, TEXT_MAX,
    };
    #[doc(hidden)]
    pub use crate::internal::submit::{
        LocalSubmitEnvironment as Machine, SubmissionForm as Form, SubmitEnvironment as World,
        SubmitFileError as SubmitError,
    };
    pub mod arith {
        #[doc(hidden)]
        pub use crate::internal::submit::arith::ArithNumber as Number;
        pub use crate::internal::submit::arith::{ArithNumber, constant, evaluate, evaluate_any};
    }
    pub mod branches {
        pub use crate::internal::submit::branches::VERSION;
    }
    pub mod commands {
        pub use crate::internal::submit::commands::{
            POLICIES, PolicyCommand, SubmitCommand, SubmitCommandSupport, classify, is_attribute,
            is_harmless,
        };
        #[doc(hidden)]
        pub use crate::internal::submit::commands::{
            PolicyCommand as Policy, SubmitCommand as Command, SubmitCommandSupport as Verdict,
            classify as judge,
        };
    }
    pub mod edit {
        #[doc(hidden)]
        pub use crate::compat::functions::interpreted;
        pub use crate::compat::functions::{changes, resolve_attributes};
    }
    pub mod error {
        pub use crate::internal::submit::error::{
            JobEditError, SubmitQuoteError, SubmitValueError,
        };
    }
    pub mod job {}
    pub mod lines {
        pub use crate::internal::submit::lines::{
            Assign, ConditionalKeyword, Include, QUEUE_LINE, SubmitStatement, parse_statements,
        };
        #[doc(hidden)]
        pub use crate::internal::submit::lines::{
            ConditionalKeyword as Branch, SubmitStatement as Statement, parse_statements as read,
        };
    }
    pub mod macros {
        pub use crate::internal::submit::macros::Macros;
    }
    pub mod queue {
        pub use crate::internal::submit::queue::{QueueItems, QueuePlan, parse_statement};
        #[doc(hidden)]
        pub use crate::internal::submit::queue::{
            QueueItems as Items, QueuePlan as Plan, parse_statement as plan,
        };
    }
    pub mod quote {
        pub use crate::internal::submit::quote::{arguments, environment};
    }
    pub mod spec {
        #[doc(hidden)]
        pub use crate::compat::functions::is_late_materialized as is_late;
        pub use crate::compat::functions::{
            custom_resources, gpu_fraction, gpus, is_late_materialized, of_node, of_proc, set_gpus,
        };
        pub use crate::compat::functions::{difference, overlay};
        pub use crate::internal::submit::spec::{GPU_FRACTION, NODE_PLACEHOLDER, PROC_PLACEHOLDER};
        #[doc(hidden)]
        pub use crate::internal::submit::spec::{
            NODE_PLACEHOLDER as NODE, PROC_PLACEHOLDER as PROC,
        };
    }
    pub mod submit_host {
        pub use crate::internal::submit::submit_host::{
            LocalSubmitEnvironment, SubmitEnvironment, SubmitPathKind,
        };
        #[doc(hidden)]
        pub use crate::internal::submit::submit_host::{
            LocalSubmitEnvironment as Machine, SubmitEnvironment as World, SubmitPathKind as Kind,
        };
    }
    pub mod values {
        #[doc(hidden)]
        pub use crate::internal::submit::values::positive_amount as whole;
        pub use crate::internal::submit::values::{gpus, memory_mib, positive_amount};
    }
}

pub mod table {
    #[doc(hidden)]
    pub use crate::compat::functions::count_marks as marks;
    pub use crate::compat::functions::{count_marks, fill_spec};
    pub use crate::compat::jobs::{IndexedJobTable, JobTableRow};
    #[doc(hidden)]
    pub use crate::compat::jobs::{IndexedJobTable as Table, JobTableRow as Row};
    pub use crate::internal::table::{
        JobTableError, MARK, MARKS_MAX, ROW_MAX, ROWS_FILE, ROWS_MAX, ROWS_SPOOL, fill, mark,
    };
}
