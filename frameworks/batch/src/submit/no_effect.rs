//! HTCondor's submit commands that are accepted with a warning, and change nothing.

/// Each reason with its commands in lower case. A `*` matches any text.
const COMMANDS: &[(&str, &str)] = &[
    ("no mail is sent", "email_attributes notify_user"),
    (
        "the executable is read when the job starts",
        "copy_to_spool",
    ),
    ("core files are not transferred back", "coresize core_size"),
    ("it is not shown", "description batch_id"),
    (
        "running jobs are kept for a week without the queue",
        "job_lease_duration",
    ),
    (
        "the agent's grace period applies",
        "job_max_vacate_time max_job_retirement_time",
    ),
    (
        "the queue's operator decides which user jobs run as",
        "run_as_owner",
    ),
    (
        "input is read in place or transferred before the job starts",
        "stream_input transfer_input",
    ),
    (
        "removed jobs always get SIGTERM first",
        "want_graceful_removal",
    ),
    (
        "standard output and error always reach the files that `output` and `error` name",
        "transfer_output transfer_error",
    ),
    (
        "both syntaxes are always allowed",
        "allow_arguments_v1 allow_environment_v1",
    ),
    (
        "it is for the grid or vm universe",
        "arc_* azure_* ec2_* gce_* xen_* batch_extra_submit_args batch_project batch_queue \
         batch_runtime cloud_label_names",
    ),
    (
        "it is for the standard universe, which HTCondor has removed too",
        "allow_startup_script buffer_block_size buffer_files buffer_size compress_files \
         fetch_files file_remaps local_files want_remote_io",
    ),
    (
        "the queue passes on no credentials but an X.509 proxy; transfer them as input files",
        "aws_access_key_id_file aws_region aws_secret_access_key_file gs_access_key_id_file \
         gs_secret_access_key_file s3_access_key_id_file s3_secret_access_key_file \
         scitokens_file use_oauth_services use_scitoken use_scitokens *_oauth_permissions* \
         *_oauth_resource*",
    ),
    (
        "the proxy is copied with its whole lifetime",
        "delegate_job_gsi_credentials_lifetime",
    ),
    (
        "agents do not report their CUDA version; use attributes and `requirements`",
        "cuda_version gpus_minimum_runtime",
    ),
    (
        "only request_memory and request_disk decide what a job gets",
        "disk_usage image_size",
    ),
    (
        "a secured cluster encrypts every transfer",
        "dont_encrypt_input_files dont_encrypt_output_files",
    ),
    (
        "output starts again after a restart, except from a checkpoint",
        "erase_output_and_error_on_restart",
    ),
    (
        "the event log has no job or machine attributes",
        "job_ad_information_attrs ulog_execute_attrs",
    ),
    (
        "a job's ad keeps no attributes of its machines",
        "job_machine_attrs job_machine_attrs_history_length match_list_length wantnametag",
    ),
    (
        "jobs start as soon as resources are available, without claims",
        "keep_claim_idle next_job_start_delay",
    ),
    ("it is for the java universe", "jar_files java_vm_args"),
    ("the job has no container image", "transfer_container"),
    ("it is for Windows", "load_profile"),
    ("the event log is always in the text format", "log_xml"),
    ("only `log` gets events", "dagman_log"),
    (
        "no manifest of the sandbox is written",
        "manifest manifest_dir",
    ),
    ("users authenticate with certificates", "rendezvousdir"),
    ("files are always checked at submission", "skip_filechecks"),
    (
        "the job runs even if its outputs are newer than its inputs",
        "skip_if_dataflow",
    ),
    (
        "the agent's limit applies; run `ulimit -s` in the job",
        "stack_size",
    ),
    (
        "there is no starter or shadow",
        "starter_debug starter_log parallel_script_shadow parallel_script_starter",
    ),
    (
        "`queue matching` has no such setting",
        "submit_fail_empty_matches submit_match_directories submit_warn_duplicate_matches \
         submit_warn_empty_matches",
    ),
    (
        "no tool daemon is started",
        "suspend_job_at_exec tool_daemon_*",
    ),
];

/// Why a command has no effect, if it is one of these.
pub(super) fn reason(name: &str) -> Option<&'static str> {
    let has_name = |patterns: &str| {
        patterns
            .split(' ')
            .any(|it| super::commands::matches_pattern(name, it))
    };
    COMMANDS
        .iter()
        .find(|(_, it)| has_name(it))
        .map(|(reason, _)| *reason)
}
