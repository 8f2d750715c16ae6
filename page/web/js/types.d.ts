// The types that the modules share, and the responses of the routes below /ui/api/.

type Props = Record<string, string | number | boolean | null | undefined | ((event: never) => unknown)>;
type Tag = { tag: string; props: Props; children: View[] };
type View = Tag | string | number | boolean | null | undefined | View[];
type Query = Record<string, string | number | boolean | null | undefined>;
/** The query parameters of the URL. */
type Params = Record<string, string | undefined>;
/** Draws a screen: once a second, and whenever something was done. */
type Draw = (params: Params, cluster: Cluster) => Promise<View>;
/** Begins a screen with a state of its own; `left` tells when the user has gone elsewhere. */
type Open = (params: Params, left: AbortSignal) => Draw;
/** A heading, a class, and the cell of a row. */
type Column<T> = [string, "" | "number" | "short" | "part", (row: T) => View];
type Series = { name: string; tone: string; values: number[] };

type Listed<T> = { matched: number; skip: number; rows: T[]; warnings?: string[] };
/** A screen that is one list. Its route is also its address. */
type Listing<T> = Record<"title" | "hint" | "empty", string> & {
  route: keyof Routes;
  states?: string[];
  command: string[];
  key: (row: T) => string;
  columns: (now: number) => Column<T>[];
  below?: (page: Listed<T>) => View;
};
type Held = { cpus: number; mem: number };
type Shared = Held & { name: string; share: number; fair: number | null };
type Framework = Shared & {
  id: string;
  state: string;
  url: string | null;
  roles: string[];
  tasks: number;
  waits: string | null;
};
type Role = Shared & { weight: number; guarantee: string; limit: string };
type Resource = { name: string; total: number; allocated: number; offered: number };
type Cluster = {
  now: number;
  visitor: string | null;
  has_session: boolean;
  agents: number;
  answering: number;
  tasks: number;
  resources: Resource[];
  frameworks: Framework[];
  roles: Role[];
  masters: string[];
  allocator: string;
  allocators: string[];
};
type Concern = Record<"state" | "kind" | "id" | "name" | "extent" | "headline" | "said" | "next", string> & {
  framework: string;
  since: number | null;
  more: number;
};
type Amounts = { scalars: { name: string; value: number }[]; ranges: { name: string; value: string }[] };
type AgentRow = {
  id: string;
  host: string;
  state: string;
  attributes: string[];
  cpus: number[];
  mem: number[];
  tasks: number;
};
type AgentView = Record<"id" | "hostname" | "url" | "version" | "activity", string> &
  Record<"total" | "allocated" | "offered", Amounts> & {
    attributes: string[];
    domain: string | null;
    unavailable_from: number | null;
  };
type TaskRow = Held &
  Record<"id" | "name" | "framework" | "framework_name" | "agent" | "host" | "state" | "message", string> & {
    since: number;
  };
type TaskView = Record<"id" | "name" | "framework_id" | "framework_name" | "agent_id" | "hostname" | "role", string> & {
  resources: Amounts;
};
type Happening = { sequence: number; time: number; kind: string; message: string } & Record<
  "agent_id" | "framework_id" | "task_id",
  string | null
>;
type AppRow = Held & {
  id: string;
  state: string;
  running: number;
  instances: number;
  labels: string;
  headline?: string;
};
type JobCluster = Record<"owner" | "batch_name" | "command", string> &
  Record<
    "cluster" | "total" | "idle" | "running" | "held" | "completed" | "failed" | "removed" | "submitted_at",
    number
  >;
type Job = Record<"owner" | "batch_name" | "state" | "executable" | "initial_dir", string> &
  Record<"cluster" | "proc" | "cpus" | "memory_mib" | "since" | "starts", number> &
  Record<"reason" | "task_id" | "host", string | null> &
  Record<"exit_code" | "exit_signal" | "max_rss_bytes", number | null> & {
    arguments: string[];
    success: boolean | null;
  };
type DagNode = { index: number; name: string; state: string; cluster: number | null; parents: number[] };
type Played = Record<"times" | "cpus" | "waiting", number[]> & {
  roles: { name: string; share: number[]; wait: { p50: number; p90: number }; unserved: number }[];
};
type Terminal = {
  rows: [string, string][][];
  version: number;
  end: string | null;
  application_cursor: boolean;
  bracketed_paste: boolean;
};
type Sample = Record<"time" | "cpu_seconds" | "memory_bytes", number>;
type UsageGroup = "role" | "user" | "framework";
type UsageRow = Record<UsageGroup, string | null> &
  Record<`${"allocated" | "used"}_${"core" | "memory_gib" | "gpu"}_hours`, number | null> & { tasks_started: number };
type SparkPod = Record<"id" | "state" | "message", string> &
  Record<"created" | "since", number> &
  Record<"task" | "host", string | null>;
type SparkApp = Record<"id" | "name" | "role" | "mode" | "state" | "headline", string> &
  Record<"running" | "waiting" | "cpus" | "created", number> &
  Record<"owner" | "ui", string | null> &
  Record<"ended" | "exit_code", number | null> & { lines?: string[]; pods?: SparkPod[] };
type PoolSpec = Record<"provider" | "resources" | "attributes", string> &
  Record<"min" | "max" | "max_queued" | "priority" | `${"idle" | "start_timeout" | "queue_timeout"}_secs`, number> &
  Record<"domain" | "agent_master", string | null> &
  Record<"roles" | "agent_flags", string[]> & {
    options: Record<string, string>;
    lifetime_secs: number | null;
    overflow: boolean;
  };
type PoolMachine = Record<"name" | "state" | "reason", string> &
  Record<"id" | "agent" | "hostname", string | null> & { since: number };
type PoolDemand = Record<"framework" | "role" | "key" | "needs" | "decision", string>;
type Pool = Record<"name" | "state" | "summary", string> & {
  spec: PoolSpec;
  retry_at: number | null;
  requested: number;
  machines: PoolMachine[];
  demand: PoolDemand[];
  events: { time: number; text: string }[];
};
type MapCell = Record<"id" | "host" | "state" | "words", string> & { picture: View };
type RoomParts = Record<"total" | "others" | "held" | "stranded", number> & { teams: number[] };
type Explanation = Record<"state" | "headline" | "next", string>;
type FunctionRow = Record<"id" | "name" | "state" | "runtime", string> &
  Record<"workers" | "waiting" | "failed_events", number> &
  Record<"role" | "problem", string | null> & { is_map: boolean };
type Trigger = Partial<Record<"type" | "method" | "path" | "expression" | "bucket" | "prefix" | "suffix", string>>;
type FunctionView = Record<"name" | "unique_name", string> &
  Record<"workers" | "waiting" | "failed_events" | "modified", number> & {
    problem: string | null;
    url_problem?: string;
    urls: Record<string, string>;
    definition: Record<"runtime" | "handler", string> &
      Record<"memory_mib" | "timeout_secs", number> & {
        role: string | null;
        code: { image?: { name: string } };
        workers_max: number | null;
        environment: Record<string, string>;
        triggers: Trigger[];
      };
  };
type FailedEvent = Record<"request_id" | "error" | "payload", string> & Record<"accepted" | "attempts", number>;
type Schedule = Record<"name" | "owner" | "state" | "expression" | "overlap" | "missed", string> & {
  time_zone: string | null;
  command: string[];
  next_run: number | null;
  runs: { due: number; cluster: number | null; state: string; count: number; note: string | null }[];
};
type Pod = Record<"id" | "state", string> &
  Record<"role" | "cause" | "node" | "controller", string | null> & {
    created: number | null;
    containers: { name: string; image: string; restarts: number; task: string | null }[];
  };
type Revision = { number: number; by: string; at: number; restores: number | null; description: string };
type StackRow = { name: string; state: string; error: string | null; latest: Revision | null };
type StackResource = Record<"kind" | "name" | "id" | "phase", string> & { cluster: number | null };
type Route = Record<"name" | "state" | "kind" | "key" | "team" | "group" | "problem" | "last_error", string> &
  Record<"port" | "requests" | "errors", number> & { schemes: string[]; canary_percent: number | null };
type IngressNode = Record<"agent_id" | "hostname" | "address" | "state", string> & {
  groups: string[];
  connections: number;
};
type Endpoint = Record<"task_id" | "agent_id" | "hostname", string> &
  Record<"address" | "reason", string | null> & { ports: string[]; ready: boolean };
type Service = Record<"name" | "state" | "framework" | "role", string> &
  Record<"names" | "published", string[]> &
  Record<"backends" | "backends_ready", number> & { vip: string | null; endpoints: Endpoint[] };
type Volume = Record<"id" | "kind" | "state" | "node" | "agent_id", string> &
  Record<"owner" | "role", string | null> & { is_orphan: boolean; size_mib: number | null };
type Replica = Record<"component" | "address" | "state", string> &
  Partial<Record<"machine" | "version" | "message", string | null>> & { in_sync?: boolean | null };
type GroupNode = Held &
  Record<"id" | "state", string> &
  Record<"depth" | "apps" | "running" | "instances", number> & { is_group: boolean };
type Difference = { path: string; from: unknown; to: unknown };

type Routes = {
  cluster: Cluster;
  attention: { total: number; rows: Concern[] };
  history: Record<"times" | "total" | "allocated" | "offered", number[]> & { roles: Record<string, number[]> };
  map: { each: number; cells: { id: string; host: string; state: string; load: number }[] };
  occupancy: Record<"each" | "agents", number> & {
    teams: string[];
    all: RoomParts;
    cells: { id: string; host: string; state: string; parts: RoomParts }[];
  };
  agents: Listed<AgentRow>;
  agent: { view: AgentView; concern: Concern | null };
  tasks: Listed<TaskRow>;
  task: {
    view: TaskView;
    state: string;
    ended: boolean;
    headline: string;
    timeline: [number, string][];
    may_run: boolean;
  };
  usage: Sample & { processes: number };
  "usage-history": { samples: Sample[] };
  accounting: Listed<UsageRow> & {
    since: number;
    until: number;
    by: UsageGroup[];
    total: UsageRow;
    warnings: string[];
  };
  files: Listed<{ name: string; size_bytes: number; directory: boolean }>;
  tail: { text: string; skipped: boolean; offset: number; file: string };
  events: Listed<Happening>;
  why: { kind: string; id: string; lines: string[] };
  replay: Record<"today" | "proposed", Played> & Record<"seconds" | "tasks" | "agents" | "one_in", number>;
  apps: Listed<AppRow>;
  groups: Listed<GroupNode>;
  deployments: Listed<Deployment>;
  "app-logs": {
    tasks: { id: string; host: string; problem: string | null }[];
    omitted: number;
    lines: [number, number, string][];
  };
  functions: Listed<FunctionRow>;
  schedules: Listed<Schedule>;
  pods: Listed<Pod>;
  stacks: Listed<StackRow>;
  stack: StackRow & { revisions: Revision[] | null; resources: Listed<StackResource> };
  routes: Listed<Route> & { nodes: IngressNode[] };
  services: Listed<Service>;
  volumes: Listed<Volume>;
  replicas: Listed<Replica>;
  clusters: Listed<JobCluster>;
  jobs: { rows: Job[]; next: number | null };
  job: { job: Job; lines: string[] };
  "job-output": { text: string; whole: boolean };
  dag: { file: string; nodes: DagNode[] };
  pools: { pools: Pool[] };
  pool: Pool;
  spark: { applications: SparkApp[] };
  "spark-app": { app: SparkApp; may_run: boolean };
};

// Marathon's API, as far as the page reads it.
type AppTask = Record<"id" | "host" | "slaveId" | "state" | "version", string> & {
  ports: number[];
  healthCheckResults?: { alive: boolean; lastFailureCause: string | null }[];
};
type App = Held & {
  id: string;
  version: string;
  instances: number;
  tasksRunning: number;
  allotStatus?: { state?: string };
  tasks: AppTask[];
  lastTaskFailure?: { taskId: string; message: string; timestamp: string };
};
type AppWhy = { verdict: string; headline?: string; next?: string; lines: string[] };
type Deployment = {
  id: string;
  version: string;
  affectedApps: string[];
  affectedPods?: string[];
  allotStatus?: { stopped?: string };
  currentStep: number;
  totalSteps: number;
  currentActions: { action: string; app?: string; pod?: string }[];
};
type Change = {
  app: string;
  is: string;
  starts: number;
  instances: { ends: boolean }[];
  fields: { field: string; from: unknown; to: unknown }[];
};
type PodStatus = {
  status: string;
  spec: object;
  instances: {
    id: string;
    agentHostname?: string;
    containers: { name: string; status: string; containerId?: string }[];
  }[];
};
