"""Old import paths. Each resolves to its current module or object, with a `DeprecationWarning`.

Paths are relative to `retinue`. In `NAMES`, the module of an old name may itself be a key of `MODULES`, and a new name
may have moved again.
"""

from __future__ import annotations

import importlib
import sys
import warnings
from collections.abc import Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

MODULES: dict[str, str] = {
    "cli.home_choice": "cli.destination",
    "client.rules": "client.router",
    "core.handover": "core.transfer",
    "dashboard.processes": "dashboard.actions",
    "dashboard.rules": "dashboard.restore",
    "exercise.probes.replication": "lab.replication",
    "http.answers": "http.responses",
    "http.labs": "http.compat",
    "http.plain": "http.fast_path",
    "http.shapes": "http.schemas",
    "lab.check": "exercise",
    "lab.check.batch": "exercise.batch",
    "lab.check.command": "exercise.command",
    "lab.check.graders": "exercise.graders",
    "lab.check.grading": "exercise.grading",
    "lab.check.handout": "exercise.handout",
    "lab.check.page": "exercise.page",
    "lab.check.plotting": "exercise.plotting",
    "lab.check.records": "exercise.records",
    "lab.check.result": "exercise.result",
    "lab.check.running": "exercise.running",
    "lab.check.screen": "exercise.screen",
    "lab.compose": "exercise.compose",
    "lab.compose.containers": "exercise.compose.containers",
    "lab.compose.docker": "exercise.compose.docker",
    "lab.compose.layout": "exercise.compose.layout",
    "lab.compose.mounts": "exercise.compose.mounts",
    "lab.compose.project": "exercise.compose.project",
    "lab.compose.references": "exercise.compose.references",
    "lab.compose.rewriting": "exercise.compose.rewriting",
    "lab.compose.safety": "exercise.compose.safety",
    "lab.compose.scratch": "exercise.compose.scratch",
    "lab.compose.source": "exercise.compose.source",
    "lab.compose.stack": "exercise.compose.stack",
    "lab.exercise": "exercise.probes",
    "lab.exercise.budget": "exercise.probes.budget",
    "lab.exercise.delays": "exercise.probes.delays",
    "lab.exercise.failures": "exercise.probes.failures",
    "lab.exercise.faults": "exercise.probes.defects",
    "lab.exercise.findings": "exercise.probes.findings",
    "lab.exercise.fixed_delay": "exercise.probes.fixed_delay",
    "lab.exercise.nodes": "exercise.probes.nodes",
    "lab.exercise.procedure": "exercise.probes.procedure",
    "lab.exercise.queues": "exercise.probes.queues",
    "lab.exercise.replicas": "exercise.probes.replicas",
    "lab.exercise.replication": "lab.replication",
    "lab.exercise.restarting": "exercise.probes.restarting",
    "lab.exercise.settings": "exercise.probes.settings",
    "lab.exercise.starting": "exercise.probes.starting",
    "lab.exercise.subject": "exercise.probes.subject",
    "lab.exercise.tracking": "exercise.probes.tracking",
    "lab.exercise.waiting": "exercise.probes.waiting",
    "lab.probes": "lab.advice.probes",
    "lab.probes.etcd": "lab.advice.probes.etcd",
    "lab.probes.http": "lab.advice.probes.http",
    "lab.probes.postgresql": "lab.advice.probes.postgresql",
    "lab.probes.redis": "lab.advice.probes.redis",
    "lab.probes.retinue": "lab.advice.probes.retinue",
    "lab.probes.standby_names": "lab.advice.probes.standby_names",
    "lab.targets.candidates": "lab.targets.foreign.candidates",
    "lab.targets.discovery": "lab.targets.foreign.discovery",
    "lab.targets.etcd": "lab.targets.engines.etcd",
    "lab.targets.postgres": "lab.targets.engines.postgres",
    "lab.targets.programs": "lab.targets.engines.programs",
    "lab.targets.proxies": "lab.targets.engines.proxies",
    "lab.targets.receipts": "lab.targets.foreign.receipts",
    "lab.targets.schemas": "lab.targets.foreign.schemas",
    "lab.targets.servers": "lab.targets.engines.servers",
    "lab.targets.valkey": "lab.targets.engines.valkey",
    "lab.vocabulary": "lab.results",
    "node.backups": "node.admin.backups",
    "node.batch": "node.writes.batch",
    "node.canvas": "live.canvas",
    "node.change_errors": "node.admin.change_errors",
    "node.cluster_tokens": "node.admin.tokens",
    "node.commands": "node.writes.commands",
    "node.commits": "node.driver.commits",
    "node.conflicts": "node.driver.conflicts",
    "node.data_limit": "node.writes.data_limit",
    "node.directory": "node.driver.directory",
    "node.events": "live.events",
    "node.exclusion": "node.driver.exclusion",
    "node.executor": "node.writes.executor",
    "node.expiry": "node.writes.expiry",
    "node.features": "node.driver.features",
    "node.host": "node.writes.host",
    "node.jobs": "node.tasks",
    "node.keyring": "node.admin.keyring",
    "node.leaders": "node.driver.leaders",
    "node.linger": "node.writes.linger",
    "node.live": "live.feed",
    "node.loading": "node.driver.loading",
    "node.member_requests": "node.admin.members",
    "node.members": "node.driver.addresses",
    "node.moves": "node.driver.moves",
    "node.observer": "node.driver.observer",
    "node.problems": "node.status.problems",
    "node.reachability": "node.status.reachability",
    "node.rotation": "node.admin.rotation",
    "node.ticker": "node.driver.ticker",
    "node.tickets": "node.admin.tickets",
    "node.tolerance": "node.status.tolerance",
    "node.traces": "live.traces",
    "node.watched_keys": "node.writes.watched_keys",
    "ports": "cluster.ports",
    "resp.blocking": "resp.execution.blocking",
    "resp.changes": "resp.execution.writes",
    "resp.collector": "resp.lua.collector",
    "resp.connection": "resp.connections.connection",
    "resp.counters": "resp.connections.fast_path",
    "resp.door": "resp.server",
    "resp.draft": "resp.execution.draft",
    "resp.commands.sorted_sets_algebra": "resp.commands.set_algebra",
    "resp.commands.sorted_sets_trims": "resp.commands.sorted_sets_ranges",
    "resp.edits": "resp.execution.edits",
    "resp.floats": "resp.protocol.floats",
    "resp.keepalives": "resp.connections.keepalives",
    "resp.large_requests": "resp.connections.large_requests",
    "resp.outside": "resp.replication.psync",
    "resp.parser": "resp.protocol.parser",
    "resp.psync": "resp.replication.psync",
    "resp.rdb": "resp.replication.rdb",
    "resp.replies": "resp.protocol.replies",
    "resp.reply_budget": "resp.connections.reply_budget",
    "resp.scheduler": "resp.connections.scheduler",
    "resp.scripts": "resp.execution.scripts",
    "resp.sentinel": "resp.replication.sentinel",
    "resp.slots": "resp.connections.slots",
    "resp.spool": "resp.connections.requests",
    "resp.step_clock": "resp.execution.step_clock",
    "resp.transactions": "resp.execution.transactions",
    "resp.translation": "resp.replication.translation",
    "resp.waits": "resp.replication.waits",
    "resp.writes": "resp.execution.writes",
}

SPLIT: dict[str, tuple[str, ...]] = {
    "lab.advice": ("quorums",),
    "lab.targets.foreign": ("target",),
    "node.driver": ("driver",),
    "node.status": ("reports",),
    "resp.commands": (
        "table",
        "arguments",
        "arithmetic",
        "clients",
        "expiry",
        "introspection",
        "keyspace",
        "pubsub",
        "replication",
        "scripting",
        "strings",
        "transactions",
    ),
}
"""Modules that became packages, and the modules in each that have its old names."""

NAMES: dict[str, str] = {
    "backup.format.Record": "backup.format.KeyRecord",
    "backup.restoring.SLICE_BYTES": "backup.seeding.SLICE_BYTES",
    "backup.restoring.STAGING_NAME": "backup.seeding.STAGING_NAME",
    "checking.checks.Judgement": "checking.checks.CheckResult",
    "checking.diagnosis.NamedFault": "checking.diagnosis.NamedDefect",
    "checking.history.Fate": "checking.history.OperationOutcome",
    "checking.history.Verb": "checking.history.OperationKind",
    "checking.recording.Told": "checking.recording.Observation",
    "checking.recording.keep_busy": "checking.recording.run_workload",
    "checking.replicas.State": "checking.replicas.DifferenceKind",
    "cli.doctor.diagnosis.DATA_LIMIT_SHARE": "cli.doctor.risks.DATA_LIMIT_SHARE",
    "cli.doctor.diagnosis.DISK_RESERVES": "cli.doctor.risks.DISK_RESERVES",
    "cli.doctor.diagnosis.MAX_CLOCK_SKEW_MS": "cli.doctor.risks.MAX_CLOCK_SKEW_MS",
    "cli.doctor.diagnosis.MAX_LAG_MS": "cli.doctor.availability.MAX_LAG_MS",
    "cli.doctor.diagnosis.MAX_LAG_VERSIONS": "cli.doctor.availability.MAX_LAG_VERSIONS",
    "cli.doctor.diagnosis.MIN_CERTIFICATE_DAYS": "cli.doctor.risks.MIN_CERTIFICATE_DAYS",
    "cli.doctor.diagnosis.SHARED_SETTINGS": "cli.doctor.risks.SHARED_SETTINGS",
    "cli.doctor.reports.Follower": "status.FollowerStatus",
    "cli.doctor.reports.Link": "status.LinkStatus",
    "cli.doctor.reports.Links": "status.Links",
    "cli.doctor.reports.Member": "status.MemberStatus",
    "cli.doctor.reports.Tolerance": "status.Tolerance",
    "cli.leaving.SETTLE_S": "cli.leaving.SURVEY_TIMEOUT_S",
    "cli.options.Verbs": "cli.options.Subparsers",
    "cli.options.add_verb": "cli.options.add_subcommand",
    "cli.output.complain": "cli.output.warn",
    "cli.output.give_up": "cli.output.discard_stdout",
    "cli.output.plain": "cli.output.format_value",
    "cli.output.say": "cli.output.print_line",
    "cli.output.tell_error": "cli.output.print_error",
    "cli.tls.resolved_cluster": "cli.destination.resolved_cluster",
    "client.asynchronous.ANSWER_LIMIT_BYTES": "client.pool.ANSWER_LIMIT_BYTES",
    "client.asynchronous.AsyncEventStream": "client.pool.AsyncEventStream",
    "client.asynchronous.CONNECT_TIMEOUT_S": "client.pool.CONNECT_TIMEOUT_S",
    "client.asynchronous.DEFAULT_TIMEOUT_S": "client.pool.DEFAULT_TIMEOUT_S",
    "client.asynchronous.Pool": "client.pool.Pool",
    "client.asynchronous.ServerConnection": "client.pool.ServerConnection",
    "client.asynchronous.Servers": "client.pool.Servers",
    "client.asynchronous.UNREAD_BYTES": "client.pool.UNREAD_BYTES",
    "client.exchange.AnswerLost": "client.exchange.ResponseLost",
    "client.pool.ANSWER_LIMIT_BYTES": "client.pool.RESPONSE_LIMIT_BYTES",
    "client.pool.Servers": "client.pool.Pools",
    "client.router.Rules": "client.router.Router",
    "cluster.Cluster": "cluster.local.Cluster",
    "cluster.local.CA_FILE": "cluster.layout.CA_FILE",
    "cluster.local.DEFAULT_DATA_DIR": "cluster.lookup.DEFAULT_DATA_DIR",
    "cluster.local.DEFAULT_URL": "cluster.lookup.DEFAULT_URL",
    "cluster.local.HEALTH_TIMEOUT_S": "cluster.health.HEALTH_TIMEOUT_S",
    "cluster.local.NodeStatus": "cluster.health.NodeStatus",
    "cluster.local.PER_NODE": "cluster.layout.PER_NODE",
    "cluster.local.SECRET_FILE": "cluster.layout.SECRET_FILE",
    "cluster.local.STOP_TIMEOUT_S": "cluster.supervisor.STOP_TIMEOUT_S",
    "cluster.local.addresses": "cluster.lookup.addresses",
    "cluster.local.data_dir_from": "cluster.lookup.data_dir_from",
    "cluster.local.read_end": "cluster.logs.read_end",
    "cluster.local.running_cluster": "cluster.lookup.running_cluster",
    "cluster.processes.allow_connections": "cluster.processes.raise_open_file_limit",
    "cluster.processes.heed_signals": "cluster.processes.restore_signals",
    "cluster.processes.was_given": "cluster.processes.has_argument",
    "core.entries.Moment": "core.entries.Timestamp",
    "core.entries.Special": "core.entries.RichValue",
    "core.entries.together": "core.entries.merge_changes",
    "core.events.CallerGone": "core.events.InboundLinkDown",
    "core.leader.Supply": "core.replicator.Supply",
    "core.messages.CACHED_BATCHES": "core.entries.CACHED_BATCHES",
    "core.messages.CACHED_BATCH_BYTES": "core.entries.CACHED_BATCH_BYTES",
    "core.messages.CallerGone": "core.events.CallerGone",
    "core.messages.Change": "core.entries.Change",
    "core.messages.CloseLinks": "core.events.CloseLinks",
    "core.messages.Condition": "core.events.Condition",
    "core.messages.Configuration": "core.entries.Configuration",
    "core.messages.ConfigureRequested": "core.events.ConfigureRequested",
    "core.messages.Content": "core.entries.Content",
    "core.messages.DiskLow": "core.events.DiskLow",
    "core.messages.DropLog": "core.events.DropLog",
    "core.messages.Effect": "core.events.Effect",
    "core.messages.Encoding": "core.entries.Encoding",
    "core.messages.EncodingNumber": "core.entries.EncodingNumber",
    "core.messages.Entry": "core.entries.Entry",
    "core.messages.Event": "core.events.Event",
    "core.messages.ForeignMembers": "core.events.ForeignMembers",
    "core.messages.HandOverRequest": "core.messages.TransferRequest",
    "core.messages.HandedOver": "core.messages.TransferReady",
    "core.messages.HardState": "core.entries.HardState",
    "core.messages.Image": "core.entries.Image",
    "core.messages.Injected": "core.events.Injected",
    "core.messages.Install": "core.events.Install",
    "core.messages.Joined": "core.events.Joined",
    "core.messages.Kind": "core.entries.Kind",
    "core.messages.KindNumber": "core.entries.KindNumber",
    "core.messages.LinkDown": "core.events.LinkDown",
    "core.messages.LinkFull": "core.events.LinkFull",
    "core.messages.LinkUp": "core.events.LinkUp",
    "core.messages.Migrated": "core.entries.Migrated",
    "core.messages.Moment": "core.entries.Moment",
    "core.messages.Number": "core.entries.Number",
    "core.messages.OpenLinks": "core.events.OpenLinks",
    "core.messages.Outcome": "core.events.Outcome",
    "core.messages.Paced": "core.events.Paced",
    "core.messages.PreVoteAnswer": "core.messages.PreVoteResponse",
    "core.messages.PromoteRequested": "core.events.PromoteRequested",
    "core.messages.Proposed": "core.events.Proposed",
    "core.messages.ROW_BYTES": "core.entries.ROW_BYTES",
    "core.messages.RangeCut": "core.events.RangeCut",
    "core.messages.Reach": "core.events.Reach",
    "core.messages.ReadResult": "core.events.ReadResult",
    "core.messages.Reason": "core.events.Reason",
    "core.messages.Received": "core.events.Received",
    "core.messages.Replicate": "core.events.Replicate",
    "core.messages.Reply": "core.events.Reply",
    "core.messages.Result": "core.events.Result",
    "core.messages.Row": "core.entries.Row",
    "core.messages.Save": "core.events.Save",
    "core.messages.SaveEntries": "core.events.SaveEntries",
    "core.messages.SaveEpoch": "core.events.SaveEpoch",
    "core.messages.SaveSlice": "core.events.SaveSlice",
    "core.messages.SaveState": "core.events.SaveState",
    "core.messages.Send": "core.events.Send",
    "core.messages.SendRange": "core.events.SendRange",
    "core.messages.SendSnapshot": "core.events.SendSnapshot",
    "core.messages.SessionRead": "core.events.SessionRead",
    "core.messages.Slice": "core.entries.Slice",
    "core.messages.SnapshotArriving": "core.events.SnapshotArriving",
    "core.messages.SnapshotLeft": "core.events.SnapshotLeft",
    "core.messages.Special": "core.entries.Special",
    "core.messages.Started": "core.events.Started",
    "core.messages.StrongRead": "core.events.StrongRead",
    "core.messages.Tick": "core.events.Tick",
    "core.messages.Write": "core.events.Write",
    "core.collection.POP_RECEIPTS_KEY": "core.names.POP_RECEIPTS_NAME",
    "core.messages.check_batch": "core.entries.check_batch",
    "core.messages.content_of": "core.entries.content_of",
    "core.messages.decode_batch": "core.entries.decode_batch",
    "core.messages.decode_migrated": "core.entries.decode_migrated",
    "core.messages.encode_batch": "core.entries.encode_batch",
    "core.messages.encode_parts": "core.entries.encode_parts",
    "core.messages.encode_single": "core.entries.encode_single",
    "core.messages.make_row": "core.entries.make_row",
    "core.messages.together": "core.entries.together",
    "core.quorum.copies_needed": "core.quorum.replicas_needed",
    "core.replicator.Supply": "core.replicator.Replicator",
    "core.sorted_keys.place_of": "core.table.place_of",
    "core.transfer.HandOver": "core.transfer.LeadershipTransfer",
    "dashboard.access.Guard": "dashboard.access.AccessMiddleware",
    "dashboard.load.Load": "dashboard.load.LoadGenerator",
    "dashboard.nodes.Node": "dashboard.nodes.PolledNode",
    "dashboard.nodes.Nodes": "dashboard.nodes.PolledNodes",
    "dashboard.process.Record": "dashboard.process.DashboardRecord",
    "dashboard.restore.FoundRules": "dashboard.restore.ConfigRestorer",
    "dashboard.server.Plan": "dashboard.server.DashboardOptions",
    "exercise.batch.Batch": "exercise.batch.ClassCheck",
    "exercise.batch.Plan": "exercise.batch.CheckPlan",
    "exercise.compose.rewriting.Copy": "exercise.compose.rewriting.ProjectCopy",
    "exercise.probes.budget.Budget": "exercise.probes.budget.TimeLimit",
    "exercise.probes.defects.FAULTS": "exercise.probes.defects.DEFECTS",
    "exercise.probes.defects.Fault": "exercise.probes.defects.Defect",
    "exercise.probes.failures.ALONE_FAULTS": "exercise.probes.failures.ALONE_DEFECTS",
    "exercise.probes.failures.WAITING_FAULTS": "exercise.probes.failures.WAITING_DEFECTS",
    "exercise.probes.procedure.REFUSED_MS": "exercise.probes.fixed_delay.REFUSED_MS",
    "exercise.probes.queues.QUEUE_FAULTS": "exercise.probes.queues.QUEUE_DEFECTS",
    "exercise.probes.replicas.REPLICA_FAULTS": "exercise.probes.replicas.REPLICA_DEFECTS",
    "exercise.probes.settings.Setup": "exercise.probes.settings.StartSettings",
    "exercise.result.Image": "exercise.result.DrawnPlot",
    "home.standing.Standing": "home.standing.MemberSurvey",
    "http.HttpDoor": "http.HttpServer",
    "http.compat.show_all": "http.compat.get_all",
    "http.compat.show_dump": "http.compat.get_dump",
    "http.fast_path.PlainCycle": "http.fast_path.FastPathCycle",
    "http.fast_path.PlainHeaders": "http.fast_path.FastPathHeaders",
    "http.fast_path.plain_headers": "http.fast_path.parse_headers",
    "http.keys.found_answer": "http.keys.read_response",
    "http.live.PAGE": "live.assets.PAGE",
    "http.live.PAGE_HEADERS": "live.assets.PAGE_HEADERS",
    "http.responses.EventStream": "http.responses.EventStreamResponse",
    "http.responses.JsonAnswer": "http.responses.JsonResponse",
    "http.responses.ProblemAnswer": "http.responses.ProblemResponse",
    "http.schemas.shaped": "http.schemas.validate",
    "http.server.HttpDoor": "http.server.HttpServer",
    "lab.advice.picture_of": "lab.advice.quorums.plot_of",
    "lab.advice.probes.standby_names.Role": "lab.advice.probes.standby_names.ReceiverKind",
    "lab.advice.quorums.Setting": "lab.advice.quorums.Suggestion",
    "lab.experiments.faults.usual_ms": "lab.experiments.faults.median_latency_ms",
    "lab.experiments.faults_report.Complaint": "lab.experiments.faults_report.FailureCount",
    "lab.experiments.faults_report.Course": "lab.experiments.faults_report.TrialResult",
    "lab.experiments.faults_report.Ending": "lab.experiments.faults_report.FinalState",
    "lab.experiments.faults_report.named_faults": "lab.experiments.faults_report.named_defects",
    "lab.experiments.legacy.Restored": "lab.experiments.legacy.ConvertedRun",
    "lab.experiments.throughput.Failure": "lab.experiments.throughput.RequestFailure",
    "lab.inference.law_p_value": "lab.inference.fit_p_value",
    "lab.inference.law_verdict": "lab.inference.fit_verdict",
    "lab.loads.new_keys": "lab.loads.new_key_prefix",
    "lab.loss.Heir": "lab.loss.Successor",
    "lab.measuring.as_found": "lab.measuring.effective_settings",
    "lab.replication.Kind": "lab.replication.KeyKind",
    "lab.reports.figures.Look": "lab.reports.figures.SeriesStyle",
    "lab.reports.figures.look": "lab.reports.figures.series_style",
    "lab.reports.folder.Record": "lab.reports.folder.RunRecord",
    "lab.reports.page.plain": "lab.reports.page.format_value",
    "lab.reports.text.shown": "lab.reports.text.format_cells",
    "lab.reports.text.told": "lab.reports.text.verdict_line",
    "lab.results.Picture": "lab.results.Plot",
    "lab.results.Table": "lab.results.ResultTable",
    "lab.schedules.Deed": "lab.schedules.ActionRecord",
    "lab.schedules.Draft": "lab.schedules.ScheduleBuilder",
    "lab.settling.Snapshot": "lab.settling.ReplicaDumps",
    "lab.settling.answers_on": "lab.settling.verdicts_on",
    "lab.targets.dialects.Form": "lab.targets.dialects.Route",
    "lab.targets.dialects.cells_from": "lab.targets.retinue_responses.cells_from",
    "lab.targets.dialects.described_dialect": "lab.targets.deprecated.described_dialect",
    "lab.targets.dialects.seen_from": "lab.targets.deprecated.seen_from",
    "lab.targets.dialects.sentence_of": "lab.targets.dialects.error_message",
    "lab.targets.dialects.written_from": "lab.targets.retinue_responses.written_from",
    "lab.targets.foreign.candidates.Operation": "lab.targets.foreign.candidates.ApiOperation",
    "lab.targets.foreign.discovery.Attempt": "lab.targets.foreign.discovery.TrialWrite",
    "lab.targets.foreign.discovery.Search": "lab.targets.foreign.discovery.DiscoveryOptions",
    "lab.targets.foreign.schemas.Reader": "lab.targets.foreign.schemas.ReadRoute",
    "lab.targets.http.ask": "lab.targets.http.fetch",
    "lab.targets.http.follows": "lab.targets.http.is_follower",
    "lab.targets.http.recognise": "lab.targets.deprecated.recognise",
    "lab.targets.postgres.ask": "lab.targets.engines.postgres.execute",
    "lab.targets.retinue.Found": "lab.targets.retinue.DiscoveredCluster",
    "lab.targets.retinue.LocalCluster": "lab.targets.retinue.StartedCluster",
    "lab.theory.answers_in_order": "lab.theory.acks_in_order",
    "lab.theory.delay_law": "lab.theory.delay_dist",
    "lab.theory.latency_law": "lab.theory.latency_dist",
    "links.frames.SnapshotAssembly": "links.snapshots.SnapshotAssembly",
    "links.handshake.Identity": "links.handshake.PeerIdentity",
    "links.handshake.Report": "links.handshake.InquiryResponse",
    "links.peers.PeerStatus": "status.LinkStatus",
    "live.feed.Live": "live.feed.LiveFeed",
    "live.feed.MIN_SETTLE_MS": "live.feed.MIN_WARM_UP_MS",
    "live.feed.SETTLE_QUANTILE": "live.feed.WARM_UP_QUANTILE",
    "node.admin.rotation.Report": "node.admin.rotation.RotationReport",
    "node.batch.encoded_bytes": "node.writes.admission.encoded_bytes",
    "node.driver.exclusion.Record": "node.driver.exclusion.VerdictRecord",
    "node.executor.STEP_BYTES": "node.writes.step.STEP_BYTES",
    "node.executor.STEP_KEYS": "node.writes.step.STEP_ITEMS",
    "node.expiry.alive": "node.ttl.alive",
    "node.expiry.now_ms": "node.ttl.now_ms",
    "node.jobs.Jobs": "node.tasks.SlicedTasks",
    "node.limits.LONG_ITEMS": "node.work.LONG_ITEMS",
    "node.node.CONFIGURE_TIMEOUT_MS": "node.admin.control.CONFIGURE_TIMEOUT_MS",
    "node.node.MAX_SNAPSHOTS": "node.reads.MAX_SNAPSHOTS",
    "node.node.POLL_S": "node.reads.POLL_S",
    "node.node.PROMOTE_TIMEOUT_MS": "node.admin.control.PROMOTE_TIMEOUT_MS",
    "node.node.ReadAnswer": "node.node.ReadResponse",
    "node.requests.Answer": "node.requests.CoreResult",
    "node.requests.new_answer": "node.requests.new_future",
    "node.watched_keys.Watchers": "node.writes.watched_keys.WatchedIndex",
    "node.watches.Told": "node.watches.WatchUpdate",
    "resp.RespDoor": "resp.RespServer",
    "resp.changes.Transaction": "resp.transactions.Transaction",
    "resp.collector.without_collections": "resp.lua.collector.gc_paused",
    "resp.commands.Command": "resp.commands.table.CommandSpec",
    "resp.commands.moment_of": "resp.commands.expiry.timestamp_of",
    "resp.commands.replication.subscribe": "resp.commands.pubsub.subscribe",
    "resp.commands.replication.unsubscribe": "resp.commands.pubsub.unsubscribe",
    "resp.connection.QUEUE_LIMIT": "resp.connections.pipelines.QUEUE_LIMIT",
    "resp.draft.AtomicCommand": "resp.execution.atomic.AtomicCommand",
    "resp.draft.RepeatedCommand": "resp.execution.atomic.RepeatedCommand",
    "resp.keys.Job": "resp.keys.ReplyTask",
    "resp.parser.leading_sets": "resp.connections.fast_path.leading_sets",
    "resp.parser.lone_get": "resp.connections.fast_path.lone_get",
    "resp.parser.lone_set": "resp.connections.fast_path.lone_set",
    "resp.parser.only_sets": "resp.connections.fast_path.only_sets",
    "resp.psync.OutsideReplica": "resp.psync.PsyncReplica",
    "resp.scheduler.WINDOW": "node.work.WINDOW_ITEMS",
    "resp.sentinel.SUBSCRIPTIONS_LIMIT": "resp.pubsub.SUBSCRIPTIONS_LIMIT",
    "resp.sentinel.Succession": "resp.sentinel.SentinelEvents",
    "resp.sentinel.ask": "resp.sentinel.query",
    "resp.sentinel.subscribe": "resp.commands.pubsub.subscribe",
    "resp.sentinel.unsubscribe": "resp.commands.pubsub.unsubscribe",
    "resp.server.RespDoor": "resp.server.RespServer",
    "resp.transactions.Transaction": "resp.transactions.TransactionState",
    "resp.writes.Held": "resp.writes.StoredValue",
    "resp.writes.Steps": "resp.writes.KeySteps",
    "resp.writes.held_in": "resp.writes.stored_value_of",
    "simulator.clients.Habits": "simulator.clients.Workload",
    "simulator.faults.Faults": "simulator.faults.FaultInjector",
    "simulator.faults.draw_refounded": "simulator.faults.draw_rebootstrapped",
    "simulator.mutants.Mutant": "simulator.mutant_registry.Mutant",
    "simulator.network.Answer": "simulator.network.CallResult",
    "simulator.network.NoAnswer": "simulator.network.NoResponse",
    "simulator.network.Weather": "simulator.network.NetworkFaults",
    "storage.directory.Control": "storage.directory.ControlCursor",
}

_PACKAGE = "retinue."


def _with_current_module(path: str) -> str:
    module, _, name = path.rpartition(".")
    return f"{MODULES.get(module, module)}.{name}"


_CURRENT = {_with_current_module(old): _with_current_module(new) for old, new in NAMES.items()}
_WITH_OLD_NAMES = {path.rpartition(".")[0] for path in (*_CURRENT, *MODULES)} | SPLIT.keys()


def _warn(old: str, new: str) -> None:
    """Warn at the caller's line; `warnings` skips the frames of importlib."""
    warnings.warn(f"{_PACKAGE}{old} is deprecated: use {_PACKAGE}{new}", DeprecationWarning, stacklevel=3)


def _in_split(package: str, name: str) -> str:
    """The current path of a name from before the module became this package; empty if there is none."""
    is_other = package not in SPLIT or name.startswith("_")
    if is_other or PathFinder.find_spec(name, sys.modules[_PACKAGE + package].__path__):
        return ""
    for module in (f"{package}.{part}" for part in SPLIT[package]):
        if f"{module}.{name}" in _CURRENT or name in vars(importlib.import_module(_PACKAGE + module)):
            return f"{module}.{name}"
    return ""


def _old_attribute(module: str, name: str) -> object:
    """The `__getattr__` of a module that has lost or renamed something."""
    old = new = f"{module}.{name}"
    if old in MODULES:
        return importlib.import_module(_PACKAGE + old)
    if old not in _CURRENT and not (new := _in_split(module, name)):
        raise AttributeError(f"module {_PACKAGE + module!r} has no attribute {name!r}")
    while new in _CURRENT:
        new = _CURRENT[new]
    _warn(old, new)
    module, _, name = new.rpartition(".")
    return getattr(importlib.import_module(_PACKAGE + module), name)


class _AliasLoader:
    """Makes an old module path a second name of the current module."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__.removeprefix(_PACKAGE)
        _warn(old, MODULES[old])
        sys.modules[module.__name__] = importlib.import_module(_PACKAGE + MODULES[old])


class _OldNamesLoader:
    """Wraps the loader of a current module, and gives that module a `__getattr__` for its old names."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> object:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        vars(module)["__getattr__"] = partial(_old_attribute, module.__name__.removeprefix(_PACKAGE))


class OldPathFinder:
    """The entry of `sys.meta_path` that applies the tables. It leaves all other modules to the next finder."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """The spec of an old module, or of a current one with old names."""
        if not name.startswith(_PACKAGE):
            return None
        module = name.removeprefix(_PACKAGE)
        if module in MODULES:
            return ModuleSpec(name, _AliasLoader())  # type: ignore[arg-type]  # a loader needs no base class
        spec = PathFinder.find_spec(name, path, target) if module in _WITH_OLD_NAMES else None
        if spec is not None:
            spec.loader = _OldNamesLoader(spec.loader)  # type: ignore[assignment]
        return spec
