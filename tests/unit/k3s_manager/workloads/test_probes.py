"""The probe pod when it is rejected, when answers are lost, and when an earlier run has left it behind."""

import json
from types import SimpleNamespace

import pytest

from homelab.clients.ssh.shell import CommandResult
from homelab.errors import Undecided
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.workloads import due_probes
from homelab.k3s_manager.workloads.probe_pod import TIMEOUT_S, ProbeFailed, build_manifest, find_pause_image
from homelab.k3s_manager.workloads.probes import Prober
from homelab.model import Action, RunResult, Status
from homelab.state.journal import Journal
from homelab.state.records import pod_probes
from support.clock import START, SteppingClock
from unit.builders import UUID, k3s_node, node_plan, vm

RUNNING = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
PENDING = {"phase": "Pending"}
CRASHING = {"phase": "Running", "conditions": [{"type": "Ready", "status": "False"}]}
EVENTS = [
    {"type": "Warning", "reason": "Failed", "message": "outdated", "lastTimestamp": "1"},
    {"type": "Warning", "reason": "Failed", "message": "runc is missing", "lastTimestamp": "2"},
    {"type": "Normal", "reason": "Pulled", "message": "already present", "lastTimestamp": "3"},
    {"type": "Warning", "reason": "BackOff", "message": "Back-off", "lastTimestamp": "4"},
    {"type": "Warning", "reason": "MissingClusterDNS", "message": "Falling back", "lastTimestamp": "5"},
]


class Cluster:
    """A node called `a` whose probe is due. This is also the pool of servers, and the shell of every machine."""

    where = "a"
    ssh_command = "ssh a"

    def __init__(self, journal_path):
        self.node = k3s_node("a", boot_id="first", settings={"data-dir": "/srv/k3s"})
        self.containerd_config = 'sandbox = "pause:3.6"'
        self.new_status = RUNNING
        self.rejections = 0
        self.lost_answers = []
        self.events = EVENTS
        self.pods = []
        self.requests = []
        self.notes = []
        clock = SteppingClock()
        self.journal = Journal(journal_path, clock)
        report = SimpleNamespace(note=self.notes.append, progress=lambda _: None)
        self.context = SimpleNamespace(
            journal=self.journal,
            interruption=self.journal.interruption,
            clock=clock,
            report=report,
            result=RunResult(),
            is_dry_run=False,
        )
        self.prober = Prober(self.context, self, lambda _: self)
        pod_probes.record_due(self.journal, UUID)

    @property
    def is_settled(self):
        return not self.pods and pod_probes.find(self.journal, UUID) is None

    def probe(self):
        self.prober.probe_if_due("a", UUID)

    def nodes(self):
        return (self.node,)

    def node_of(self, _uuid):
        return self.node

    def ask(self, request):
        return request(K3sServer(self, "a"))

    def put_pod(self, status):
        pod = build_manifest(self.node, "pause:3.6")
        pod["metadata"]["uid"] = "1"
        self.pods = [{**pod, "status": status}] if status else []

    def run(self, command, **_options):
        verb = next(word for word in ("cat", "create", "delete", "events", "get") if word in command)
        self.requests.append(verb)
        text = json.dumps({"items": self.events if verb == "events" else self.pods})
        if verb == "cat":
            assert command[-1] == "/srv/k3s/agent/etc/containerd/config.toml"
            text = self.containerd_config
        elif verb == "create":
            if self.pods or self.requests.count("create") <= self.rejections:
                return CommandResult(1, "", "already exists" if self.pods else "denied by policy", b"")
            self.put_pod(self.new_status)
        elif verb == "delete":
            self.pods = []
        if verb in self.lost_answers:
            self.lost_answers.remove(verb)
            raise Undecided("the connection was lost")
        return CommandResult(0, text, "", text.encode())


@pytest.fixture
def cluster(tmp_path):
    return Cluster(tmp_path / "journal.jsonl")


@pytest.fixture
def failed(cluster):
    cluster.new_status = PENDING
    cluster.lost_answers = ["events"]
    with pytest.raises(ProbeFailed):
        cluster.probe()
    return cluster


@pytest.mark.parametrize(
    ("config", "image"),
    [
        ('[cri]\n  sandbox_image = "rancher/mirrored-pause:3.6"\n', "rancher/mirrored-pause:3.6"),
        ("sandboxer = 'podsandbox'\nsandbox='nas:5000/pause:3.10' # mirror", "nas:5000/pause:3.10"),
        ('# sandbox = "old"\nsandbox = ""', None),
    ],
)
def test_pause_image_is_read_from_either_version_of_containerd(config, image):
    assert find_pause_image(config) == image


def test_pod_that_runs_is_deleted_and_not_created_again(cluster):
    cluster.probe()
    cluster.probe()

    assert cluster.requests == ["cat", "create", "get", "delete"]
    assert cluster.is_settled
    assert cluster.context.result.has_probed


@pytest.mark.parametrize("status", [PENDING, CRASHING])
def test_running_pod_from_the_previous_os_does_not_hide_a_failure(cluster, status):
    cluster.put_pod(RUNNING)
    cluster.new_status = status

    with pytest.raises(ProbeFailed, match="runc is missing"):
        cluster.probe()

    assert [pod["status"] for pod in cluster.pods] == [status]


@pytest.mark.parametrize("verb", ["create", "get", "delete"])
def test_brief_rejection_and_a_lost_answer_change_nothing(cluster, verb):
    cluster.rejections = 1
    cluster.lost_answers = [verb]

    cluster.probe()

    assert (cluster.is_settled, cluster.notes) == (True, [])


@pytest.mark.parametrize(
    ("situation", "reason"),
    [
        ({"node": k3s_node("a", awaits_cni=True)}, "no CNI"),
        ({"containerd_config": ""}, "no pause image"),
        ({"rejections": 99}, "denied by policy"),
        ({"new_status": {"phase": "Failed", "message": "out of pods"}}, "out of pods"),
    ],
)
def test_probe_that_could_prove_nothing_is_skipped_with_a_note(cluster, situation, reason):
    vars(cluster).update(situation)

    cluster.probe()

    assert cluster.is_settled
    assert reason in cluster.notes[0]


@pytest.mark.parametrize("situation", [{"lost_answers": ["get"] * 4}, {"new_status": None}], ids=["outage", "deleted"])
def test_probe_without_a_result_is_repeated_before_another_node_changes(cluster, situation):
    vars(cluster).update(situation)
    cluster.probe()
    cluster.new_status = PENDING

    with pytest.raises(ProbeFailed):
        cluster.prober.require_others_run_pods("b")


def test_dry_run_creates_no_pod(cluster):
    cluster.context.is_dry_run = True

    cluster.prober.require_others_run_pods("b")

    assert cluster.requests == ["get"]


@pytest.mark.parametrize("is_recorded", [True, False], ids=["this-machine", "another-machine"])
def test_failure_lasts_until_the_pod_starts(failed, is_recorded):
    if not is_recorded:
        pod_probes.record_end(failed.journal, UUID)

    with pytest.raises(ProbeFailed, match="has not started on a"):
        failed.prober.require_no_failure(failed.nodes())
    failed.put_pod(RUNNING)
    failed.prober.require_no_failure(failed.nodes())


def test_pod_of_an_interrupted_probe_is_not_a_failure(cluster):
    cluster.put_pod(PENDING)

    cluster.prober.require_no_failure(cluster.nodes())

    assert cluster.requests == ["get"]


def test_failed_pod_holds_back_only_other_nodes(failed):
    failed.probe()
    failed.prober.require_others_run_pods("a")

    with pytest.raises(ProbeFailed, match="has not started on a"):
        failed.prober.require_others_run_pods("b")


@pytest.mark.parametrize("status", [RUNNING, None], ids=["started-late", "deleted-by-the-user"])
def test_pod_that_no_longer_waits_holds_nothing_back(failed, status):
    failed.put_pod(status)

    failed.prober.require_others_run_pods("b")

    assert failed.is_settled


@pytest.mark.parametrize(
    ("reason", "image", "is_cured"),
    [
        ("ImagePullBackOff", "mirror/pause:3.6", True),
        ("ErrImagePull", "mirror/pause:3.6", True),
        ("ContainerCreating", "mirror/pause:3.6", False),
        ("ImagePullBackOff", "pause:3.6", False),
        ("ImagePullBackOff", "", False),
    ],
)
def test_failure_ends_once_the_sandbox_runs_with_another_pause_image(failed, reason, image, is_cured):
    failed.containerd_config = f'sandbox = "{image}"'
    failed.put_pod({**PENDING, "containerStatuses": [{"state": {"waiting": {"reason": reason}}}]})

    failed.probe()

    assert failed.is_settled is is_cured


def test_plan_passes_once_another_pause_image_has_fixed_the_node(failed):
    failed.context.is_dry_run = True
    failed.containerd_config = 'sandbox = "mirror/pause:3.6"'
    failed.put_pod({**PENDING, "containerStatuses": [{"state": {"waiting": {"reason": "ImagePullBackOff"}}}]})

    failed.prober.require_no_failure(failed.nodes())
    failed.prober.require_others_run_pods("b")

    assert failed.pods


def test_pod_that_a_restart_has_evicted_is_created_again(failed):
    failed.pods = []
    failed.node = failed.node._replace(boot_id="second")

    with pytest.raises(ProbeFailed):
        failed.prober.require_others_run_pods("b")


def test_pod_that_starts_just_after_the_timeout_is_not_a_failure(cluster):
    answer = cluster.run

    def answer_and_start_late(command, **options):
        result = answer(command, **options)
        if cluster.pods and cluster.context.clock.now() > START + TIMEOUT_S:
            cluster.put_pod(RUNNING)
        return result

    cluster.run = answer_and_start_late
    cluster.new_status = PENDING

    cluster.probe()

    assert (cluster.is_settled, cluster.notes) == (True, [])


def test_failure_without_events_is_reported_with_the_timeout_alone(cluster):
    cluster.new_status = PENDING
    cluster.events = []

    with pytest.raises(ProbeFailed) as failure:
        cluster.probe()

    assert failure.value.why == "its probe pod did not start within 5m"


def test_probe_that_has_failed_before_does_not_fail_a_later_run(failed):
    failed.pods = []
    failed.node = failed.node._replace(boot_id="second")

    (outcome,) = due_probes.probe(failed.context, failed.prober, node_plan(Action.KEEP), vm())

    assert (outcome.status, outcome.what) == (Status.SKIPPED, "a is Ready, but cannot run pods")
