# Cases for packaging/monitoring/alerts.yml, which `rules.rs` turns into promtool tests.
#
# Each case changes the healthy cluster after ten minutes:
#   down      targets that stop answering
#   removed   targets that leave the scrape job
#   set       new values by target; `gone` ends a series, and `0+5` grows by 5 a minute
#   firing    all alerts that fire, by the minute after the change in which that set is first reached
# The clock starts at 0, so timestamps are seconds from the start of the case.

healthy:
  master-1:
    master_elected: 1
    master_replicas: 3
    master_replicas_responding: 3
    master_last_backup_timestamp_seconds: 1
    master_framework_connected{framework="services"}: 1
    master_framework_connected{framework="batch"}: 1
    master_framework_connected{framework="functions"}: 1
    master_framework_connected{framework="pools"}: 1
    master_framework_connected{framework="keeper"}: 1
    master_frameworks_inactive: 0
    master_slaves_unreachable: 0
    master_offers_expired_total: 0
    master_cpus_percent: 0.5
    master_mem_percent: 0.5
    allocator_role_consumed{role="eng",resource="cpus"}: 1
    allocator_role_limit{role="eng",resource="cpus"}: 2
    master_data_disk_bytes: 1e11
    master_data_disk_available_bytes: 5e10
    master_data_disk_inodes: 1000
    master_data_disk_available_inodes: 500
    master_certificate_expiry_timestamp_seconds: 3.8e6
    master_ca_expiry_timestamp_seconds: 6e8
    ingress_nodes: 2
    ingress_nodes_serving: 2
    ingress_certificate_expiry_timestamp_seconds{host="shop.example"}: 3.8e6
  master-2: &follower
    master_elected: 0
    master_data_disk_bytes: 1e11
    master_data_disk_available_bytes: 5e10
    master_certificate_expiry_timestamp_seconds: 3.8e6
  master-3: *follower
  agent-1:
    slave_registered: 1
    slave_status_updates_pending: 0
    # A small disk is not full while most of it is free.
    slave_data_disk_bytes: 5e7
    slave_data_disk_available_bytes: 4e7
    slave_data_disk_inodes: 1000
    slave_data_disk_available_inodes: 500
  services-1: { services_leading: 1, services_instances_waiting: 0, services_failures_total: 0, services_deployments: 0 }
  services-2: { services_leading: 0 }
  batch-1: &queue
    batch_leading: 1
    batch_connected: 1
    batch_jobs_idle: 5
    batch_jobs_running: 5
    batch_replicas: 3
    batch_replicas_in_sync: 3
    batch_data_disk_bytes: 1e11
    batch_data_disk_available_bytes: 5e10
  batch-2: *queue
  functions-1:
    functions_leading: 1
    functions_replicas: 3
    functions_replicas_in_sync: 3
    functions_failed_events: 0
    functions_waiting: 0
    functions_calls_total: 0
    functions_errors_total: 0
    functions_data_disk_bytes: 1e11
    functions_data_disk_available_bytes: 5e10
  # Its view of the replicas is outdated.
  functions-2: { functions_leading: 0, functions_replicas: 3, functions_replicas_in_sync: 2, functions_data_disk_bytes: 1e11 }
  pools-1: { pools_leading: 1, pools_failing: 0, pools_replicas: 1, pools_replicas_in_sync: 1, pools_data_disk_bytes: 1e11 }

cases:
  - name: a healthy cluster with standbys and without Spark, whose functions are busy
    set: { functions-1: { functions_waiting: 9, functions_calls_total: 0+9, functions_errors_total: 0+1 } }
    firing: { 70: [] }
  - name: frameworks that are retired
    removed: [services-1, services-2, batch-1, batch-2, functions-1, functions-2, pools-1]
    set:
      master-1:
        master_framework_connected{framework="services"}: gone
        master_framework_connected{framework="batch"}: gone
        master_framework_connected{framework="functions"}: gone
        master_framework_connected{framework="pools"}: gone
    firing: { 20: [] }

  - name: a dead follower
    down: [master-3]
    set: { master-1: { master_replicas_responding: 2 } }
    firing: { 2: [MasterUnreachable, ProcessDown], 20: [MasterUnreachable, ProcessDown] }
  - name: a dead follower that leaves the scrape job
    removed: [master-3]
    set: { master-1: { master_replicas_responding: 2 } }
    firing: { 2: [MasterUnreachable] }
  - name: all masters are dead
    down: [master-1, master-2, master-3]
    firing: { 1: [NoLeader], 2: [NoLeader, ProcessDown] }
  - name: a master is not scraped
    removed: [master-3]
    firing: { 15: [MasterNotScraped] }
  - name: a framework is not scraped
    removed: [pools-1]
    firing: { 15: [FrameworkNotScraped pools] }
  - name: an older agent
    set: { agent-1: { slave_data_disk_bytes: gone, slave_data_disk_available_bytes: gone } }
    firing: { 60: [MetricsMissing] }
  - name: a lost agent
    set: { master-1: { master_slaves_unreachable: 1 }, agent-1: { slave_registered: 0 } }
    firing: { 5: [AgentsUnreachable, AgentWithoutMaster] }

  - name: a dead queue
    down: [batch-1, batch-2]
    set: { master-1: { 'master_framework_connected{framework="batch"}': 0, master_frameworks_inactive: 1 } }
    firing:
      2: [BatchDisconnected batch, ProcessDown]
      5: [BatchDisconnected batch, ProcessDown, FrameworkDisconnected]
  - name: dead frameworks, in a job with another name and no labels
    job: cluster
    unlabelled: true
    down: [batch-1, batch-2, services-1, services-2]
    set:
      master-1: { 'master_framework_connected{framework="batch"}': 0, 'master_framework_connected{framework="services"}': 0 }
    firing: { 2: [BatchDisconnected batch, ServicesWithoutLeader services, ProcessDown] }
  - name: a dead framework that the masters have forgotten
    down: [pools-1]
    set: { master-1: { 'master_framework_connected{framework="pools"}': gone } }
    firing: { 2: [FrameworkWithoutLeader pools, ProcessDown] }
  - name: a dead framework that leaves the scrape job
    removed: [functions-1, functions-2]
    set: { master-1: { 'master_framework_connected{framework="functions"}': 0 } }
    firing: { 2: [FrameworkWithoutLeader functions] }
  - name: live frameworks without a leader or a master
    set:
      services-1: { services_leading: 0 }
      batch-1: { batch_connected: 0 }
      batch-2: { batch_connected: 0 }
    firing: { 2: [ServicesWithoutLeader services, BatchDisconnected batch] }
  - name: a dead standby
    down: [services-2]
    firing: { 2: [ProcessDown], 10: [ProcessDown] }
  - name: lost replicas
    set:
      batch-1: { batch_replicas_in_sync: 2 }
      functions-1: { functions_replicas_in_sync: 2 }
      pools-1: { pools_replicas: 3, pools_replicas_in_sync: 2 }
    firing: { 5: [ReplicaOutOfSync batch, ReplicaOutOfSync functions, ReplicaOutOfSync pools] }
  - name: the last replica but one is lost
    down: [batch-2]
    firing: { 2: [WritesBlocked batch, ProcessDown] }
  - name: replicas run but cannot reach each other
    set: { functions-1: { functions_writes_blocked: 1 } }
    firing: { 2: [WritesBlocked functions] }
  - name: a replica that was removed is still scraped
    down: [functions-2]
    set: { functions-1: { functions_replicas: 1, functions_replicas_in_sync: 1 } }
    firing: { 2: [ProcessDown] }

  - name: no backup
    set: { master-1: { master_last_backup_timestamp_seconds: 0 } }
    firing: { 1560: [BackupMissing] }
  - name: the only backup is from the first second
    firing: { 1570: [BackupOld] }
  - name: a follower's disk fills
    set: { master-2: { master_data_disk_available_bytes: 4e9 } }
    firing: { 5: [DiskLow] }
  - name: the queue's disk is full
    set: { batch-1: { batch_data_disk_available_bytes: 1e6 } }
    firing: { 1: [DiskFull], 5: [DiskFull, DiskLow] }
  - name: the leader reports a follower's stalled disk
    set: { batch-1: { 'batch_disk_fault{machine="two",fault="stalled"}': 1 } }
    firing: { 1: [DiskSick] }
  - name: a master has repaired its damaged log
    set: { master-2: { 'master_disk_fault{machine="two",fault="damaged"}': 0 } }
    firing: { 1: [DiskWasSick] }
  - name: an agent runs out of inodes
    set: { agent-1: { slave_data_disk_available_inodes: 10 } }
    firing: { 5: [InodesLow] }
  - name: a standby's certificate is not renewed
    set: { services-2: { services_certificate_expiry_timestamp_seconds: 2.5e6 } }
    firing: { 15: [CertificateExpiring] }
  - name: the CA expires
    set: { master-1: { master_ca_expiry_timestamp_seconds: 2.5e6 } }
    firing: { 15: [CaExpiring] }
  - name: an ingress with a failed node and an old certificate
    set:
      master-1:
        ingress_nodes_serving: 1
        ingress_certificate_expiry_timestamp_seconds{host="shop.example"}: 5e5
    firing: { 5: [IngressNodeDown], 15: [IngressNodeDown, IngressCertificateExpiring] }

  - name: a full cluster
    set:
      master-1:
        master_mem_percent: 0.99
        allocator_role_consumed{role="eng",resource="cpus"}: 2
    firing: { 60: [RoleAtItsLimit], 120: [RoleAtItsLimit, ClusterFull] }
  - name: a hung framework
    set: { master-1: { master_offers_expired_total: 1+1 }, agent-1: { slave_status_updates_pending: 200 } }
    firing: { 10: [UpdatesUnacknowledged], 30: [UpdatesUnacknowledged, OffersUnanswered] }
  - name: apps that wait and fail
    set: { services-1: { services_instances_waiting: 1, services_failures_total: 20+20, services_deployments: 1 } }
    firing: { 5: [InstancesFail], 15: [InstancesFail, InstancesWait], 60: [InstancesFail, InstancesWait, DeploymentStuck] }
  - name: no job runs
    set: { batch-1: { batch_jobs_running: 0 }, batch-2: { batch_jobs_running: 0 } }
    firing: { 30: [QueueStandsStill] }
  - name: a pool fails
    set: { pools-1: { pools_failing: 1 } }
    firing: { 15: [PoolFailing] }
  - name: functions fail
    set: { functions-1: { functions_failed_events: 1, functions_calls_total: 3+3, functions_errors_total: 2+2 } }
    firing: { 5: [FunctionEventsFailed], 15: [FunctionEventsFailed, FunctionCallsFail] }
  - name: a single call fails
    set: { functions-1: { functions_calls_total: 1, functions_errors_total: 1 } }
    firing: { 16: [] }
  - name: functions get no worker
    set: { functions-1: { functions_waiting: 1 } }
    firing: { 60: [FunctionsStalled] }
