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
    "client.rules": "client.router",
    "core.handover": "core.transfer",
    "dashboard.processes": "dashboard.actions",
    "dashboard.rules": "dashboard.restore",
    "http.answers": "http.responses",
    "http.labs": "http.compat",
    "http.plain": "http.fast_path",
    "http.shapes": "http.schemas",
    "lab.vocabulary": "lab.results",
    "node.canvas": "live.canvas",
    "node.events": "live.events",
    "node.live": "live.feed",
    "node.traces": "live.traces",
    "ports": "cluster.ports",
    "resp.changes": "resp.writes",
    "resp.door": "resp.server",
    "resp.outside": "resp.psync",
}

NAMES: dict[str, str] = {
    "checking.checks.Judgement": "checking.checks.CheckResult",
    "checking.history.Fate": "checking.history.OperationOutcome",
    "checking.history.Verb": "checking.history.OperationKind",
    "checking.recording.Told": "checking.recording.Observation",
    "checking.recording.keep_busy": "checking.recording.run_workload",
    "cli.options.Verbs": "cli.options.Subparsers",
    "cli.options.add_verb": "cli.options.add_subcommand",
    "cli.output.complain": "cli.output.warn",
    "cli.output.give_up": "cli.output.discard_stdout",
    "cli.output.plain": "cli.output.format_value",
    "cli.output.say": "cli.output.print_line",
    "cli.output.tell_error": "cli.output.print_error",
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
    "dashboard.restore.FoundRules": "dashboard.restore.ConfigRestorer",
    "http.HttpDoor": "http.HttpServer",
    "http.compat.show_all": "http.compat.get_all",
    "http.compat.show_dump": "http.compat.get_dump",
    "http.fast_path.PlainCycle": "http.fast_path.FastPathCycle",
    "http.fast_path.PlainHeaders": "http.fast_path.FastPathHeaders",
    "http.fast_path.plain_headers": "http.fast_path.parse_headers",
    "http.keys.found_answer": "http.keys.read_response",
    "http.live.PAGE": "live.assets.PAGE",
    "http.live.PAGE_HEADERS": "live.assets.PAGE_HEADERS",
    "http.responses.JsonAnswer": "http.responses.JsonResponse",
    "http.responses.ProblemAnswer": "http.responses.ProblemResponse",
    "http.schemas.shaped": "http.schemas.validate",
    "http.server.HttpDoor": "http.server.HttpServer",
    "lab.advice.picture_of": "lab.advice.plot_of",
    "lab.experiments.faults.usual_ms": "lab.experiments.faults.median_latency_ms",
    "lab.experiments.faults_report.Complaint": "lab.experiments.faults_report.FailureCount",
    "lab.experiments.faults_report.Course": "lab.experiments.faults_report.TrialResult",
    "lab.experiments.faults_report.Ending": "lab.experiments.faults_report.FinalState",
    "lab.inference.law_p_value": "lab.inference.fit_p_value",
    "lab.inference.law_verdict": "lab.inference.fit_verdict",
    "lab.loads.new_keys": "lab.loads.new_key_prefix",
    "lab.loss.Heir": "lab.loss.Successor",
    "lab.measuring.as_found": "lab.measuring.effective_settings",
    "lab.reports.figures.Look": "lab.reports.figures.SeriesStyle",
    "lab.reports.figures.look": "lab.reports.figures.series_style",
    "lab.reports.page.plain": "lab.reports.page.format_value",
    "lab.reports.text.shown": "lab.reports.text.format_cells",
    "lab.reports.text.told": "lab.reports.text.verdict_line",
    "lab.results.Picture": "lab.results.Plot",
    "lab.schedules.Deed": "lab.schedules.ActionRecord",
    "lab.settling.answers_on": "lab.settling.verdicts_on",
    "lab.targets.dialects.Form": "lab.targets.dialects.Route",
    "lab.targets.dialects.cells_from": "lab.targets.retinue_responses.cells_from",
    "lab.targets.dialects.written_from": "lab.targets.retinue_responses.written_from",
    "lab.targets.dialects.described_dialect": "lab.targets.deprecated.described_dialect",
    "lab.targets.dialects.seen_from": "lab.targets.deprecated.seen_from",
    "lab.targets.http.recognise": "lab.targets.deprecated.recognise",
    "lab.targets.dialects.sentence_of": "lab.targets.dialects.error_message",
    "lab.targets.http.ask": "lab.targets.http.fetch",
    "lab.targets.http.follows": "lab.targets.http.is_follower",
    "lab.targets.postgres.ask": "lab.targets.postgres.execute",
    "lab.targets.retinue.Found": "lab.targets.retinue.DiscoveredCluster",
    "lab.theory.answers_in_order": "lab.theory.acks_in_order",
    "lab.theory.delay_law": "lab.theory.delay_dist",
    "lab.theory.latency_law": "lab.theory.latency_dist",
    "links.frames.SnapshotAssembly": "links.snapshots.SnapshotAssembly",
    "live.feed.Live": "live.feed.LiveFeed",
    "node.expiry.alive": "node.ttl.alive",
    "node.expiry.now_ms": "node.ttl.now_ms",
    "node.node.ReadAnswer": "node.node.ReadResponse",
    "node.requests.Answer": "node.requests.CoreResult",
    "node.requests.new_answer": "node.requests.new_future",
    "node.watches.Told": "node.watches.WatchUpdate",
    "resp.RespDoor": "resp.RespServer",
    "resp.changes.Transaction": "resp.transactions.Transaction",
    "resp.commands.moment_of": "resp.commands.timestamp_of",
    "resp.psync.OutsideReplica": "resp.psync.PsyncReplica",
    "resp.sentinel.Succession": "resp.sentinel.SentinelEvents",
    "resp.sentinel.ask": "resp.sentinel.query",
    "resp.server.RespDoor": "resp.server.RespServer",
    "resp.writes.Held": "resp.writes.StoredValue",
    "resp.writes.held_in": "resp.writes.stored_value_of",
    "simulator.clients.Habits": "simulator.clients.Workload",
    "simulator.faults.draw_refounded": "simulator.faults.draw_rebootstrapped",
    "simulator.mutants.Mutant": "simulator.mutant_registry.Mutant",
    "simulator.network.Answer": "simulator.network.CallResult",
    "simulator.network.NoAnswer": "simulator.network.NoResponse",
    "simulator.network.Weather": "simulator.network.NetworkFaults",
}

_PACKAGE = "retinue."


def _with_current_module(path: str) -> str:
    module, _, name = path.rpartition(".")
    return f"{MODULES.get(module, module)}.{name}"


_CURRENT = {_with_current_module(old): _with_current_module(new) for old, new in NAMES.items()}
_WITH_OLD_NAMES = {path.rpartition(".")[0] for path in (*_CURRENT, *MODULES)}


def _warn(old: str, new: str) -> None:
    """Warn at the caller's line; `warnings` skips the frames of importlib."""
    warnings.warn(f"{_PACKAGE}{old} is deprecated: use {_PACKAGE}{new}", DeprecationWarning, stacklevel=3)


def _old_attribute(module: str, name: str) -> object:
    """The `__getattr__` of a module that has lost or renamed something."""
    old = new = f"{module}.{name}"
    if old in MODULES:
        return importlib.import_module(_PACKAGE + old)
    if old not in _CURRENT:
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
    """The entry of `sys.meta_path` that applies both tables. It leaves all other modules to the next finder."""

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
