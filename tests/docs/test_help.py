"""`homelab help` shows the manual in 80 columns, and answers a question from the words that a user would try."""

import re
import sys
import tomllib

import pytest

from homelab.cli.commands.help.pages import SEARCH_TERMS, Section, read_page, read_sections
from homelab.cli.commands.help.search import search
from homelab.cli.commands.help.words import extract_terms
from homelab.cli.help_topics import TOPICS
from homelab.config.keys import NAMES
from homelab.main import main
from homelab.runtime.invocation import cite_help
from support.manual import MANUAL, SOURCE

MAX_SEARCH_WORDS = 650
"""Each search term also draws questions away from other sections. Prefer a better heading, or a synonym."""


@pytest.fixture
def show(capsys, monkeypatch):
    """Run `homelab help WORDS`, check its exit code, and return its output."""
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("HOMELAB_TYPED_AS", "homelab")

    def run(words="", exit_code=0):
        assert main(["help", *words.split()]) == exit_code
        return "".join(capsys.readouterr())

    return run


def use_terminal(monkeypatch, pager):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("PAGER", pager)
    monkeypatch.delenv("NO_COLOR", raising=False)
    for stream in (sys.stdout, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)


def test_help_without_a_word_lists_the_topics(show):
    rows = show().partition("\nTopics:\n")[2].splitlines()

    assert [row.split()[0] for row in rows] == list(TOPICS)
    assert max(map(len, rows)) <= 80


@pytest.mark.parametrize("topic", TOPICS)
def test_page_in_a_pipe_is_plain_text_with_whole_words_and_commands(show, topic):
    page = read_page(topic)
    code = "".join(re.findall(r"```\w+\n(.*?)```", page, re.DOTALL)).splitlines()

    text = show(topic)

    assert "\x1b" not in text
    assert [line for line in text.splitlines() if len(line) > 80 and line[2:] not in code] == []
    assert [line for line in code if line not in text] == []
    assert [word for word in set(re.findall(r"\w{5,}", page)) if word not in text] == []


@pytest.mark.parametrize(
    ("words", "answer"),
    [
        ("GPUs", "--hostpci0 mapping=gpu"),
        ("How do I pass a GPU through?", "Resource Mappings"),
        ("coral", "--usb0 host=2-1"),
        ("extra disk", "mkfs.ext4"),
        ("disk", "Move Storage"),
        ("phone", "https://ntfy.sh/TOPIC"),
        ("hung", "homelab restart NAME"),
        ("All my servers were rolled back; what now?", "--from-server"),
        ("recover", "usage: homelab recover"),
        ("migrating", "VM_CPU_TYPE"),
        ("slow etcd", "SLOG"),
        ("ha", "`ha-manager"),
        ("ntfy", "NOTIFY_URL"),
        ("VM_MEMORY_7", "The VM's memory, such as 8G"),
        ("undo upgrade", "homelab restore --rollback"),
        ("fourth", "NODE_4=pve2"),
        ("How do I add a worker?", "NODE_4=pve2"),
        ("bigger disk", "`VM_DISK_SIZE_n`"),
        ("more RAM", "VM_MEMORY_2=24G"),
        ("notready", "journalctl -u k3s -u k3s-agent"),
        ("kubelet logs", "journalctl -u k3s -u k3s-agent"),
        ("kubectl laptop", "homelab kubeconfig --output"),
        ("new mac", "ssh-copy-id"),
        ("revoke token", "pveum user token remove"),
        ("deleted namespace", "homelab restore --rollback FILE"),
        ("deleted deployment", "homelab restore --rollback FILE"),
        ("I deleted my photos", "homelab restore-volume"),
        ("one deleted file", "--to DIR"),
        ("I pushed .env to a public repository", "pveum user token remove"),
        ("lost kubeconfig", "cannot revoke"),
        ("rotate the k3s token", "on every server"),
        ("stolen laptop", "pveum user token remove"),
        ("backups", "~/.local/share/homelab/backups"),
        ("k3s keeps exiting", "quotes the reason"),
        ("where is my app data", "/var/lib/rancher/k3s/storage"),
        ("nas", "csi-driver-nfs"),
        ("synology", "csi-driver-nfs"),
        ("ingress", "kubectl create ingress"),
        ("Let's Encrypt", "cert-manager"),
        ("flux", "flux bootstrap"),
        ("install flux for xyzzy", "flux bootstrap"),
        ("registries", "K3S_REGISTRIES_FILE"),
        ("offsite backup", "homelab offsite s3:"),
        ("wsl", "schedule --on pve1"),
        ("first month", "schedule --on pve1"),
        ("update kubernetes", "homelab upgrade --to"),
        ("release notes", "Protect your data and secrets"),
        ("I have only one host", "--vms-per-node 3"),
        ("kubectl over a VPN says x509", "--tls-san ADDRESS"),
        ("VM is locked after a backup", "qm unlock VMID"),
        ("Proxmox shows 90% memory used", "file cache"),
        ("changelog", "homelab help release-notes"),
    ],
)
def test_search_shows_the_answer(show, words, answer):
    assert answer in show(words)


@pytest.mark.parametrize("words", ["update proxmox", "upgrade Proxmox"])
def test_search_starts_with_the_section_about_the_task(show, words):
    assert show(words).startswith("Update Proxmox")


@pytest.mark.parametrize(
    ("question", "title"),
    [
        ("uninstall", "Uninstall"),
        ("how do I uninstall homelab", "Uninstall"),
        ("remove homelab", "Uninstall"),
        ("stop using homelab but keep the cluster", "Uninstall"),
        ("I have a new laptop", "Move to a new computer"),
        ("move everything to a new laptop", "Move to a new computer"),
    ],
)
def test_question_about_this_computer_does_not_lead_to_destroy(show, question, title):
    assert show(question).startswith(title)


def test_questions_that_the_manual_quotes_get_the_right_answer_first(show):
    quoted = re.findall(r"`homelab help (\w+ [^`]+)`", MANUAL)

    assert {question: show(question).splitlines()[0] for question in quoted} == {
        "how do I mount my NAS": "Mount a NAS share with NFS or SMB (first-month)"
    }


@pytest.mark.parametrize(
    ("question", "title"),
    [
        ("does it keep working when my laptop is off", "Run the schedule on a machine that is always on"),
        ("I changed .env, does the schedule know", "Send a changed .env"),
        ("how do I move the schedule to another host", "Move the schedule"),
        ("who tells me if the power goes out", "Get an alarm"),
        ("a machine died for good", "A host is dead"),
        ("I have a new router", "Give a VM a new IP address"),
        ("what is the console password", "Log in to a VM"),
        ("replace traefik", "Customize or replace Traefik"),
        ("does ubuntu patch itself", "Update Ubuntu"),
        ("how do I back up a database", "Back up an app's database"),
        ("backup postgres", "Back up an app's database"),
        ("how much disk does a volume use", "See a volume's disk use"),
        ("pvc disk usage", "See a volume's disk use"),
        ("move an app with its volume to another node", "Move an app with its volume"),
        ("pause repairs while I am on holiday", "Pause repairs for a holiday"),
        ("I am going on vacation", "Pause repairs for a holiday"),
        ("I accidentally removed some pictures", "Get a deleted file"),
        ("can I back up to an external hard drive", "Add a USB disk"),
        ("are longhorn volumes backed up", "What is not backed up"),
        ("what is homelab-local-lvm-pve1", "The store"),
        ("my house burned down", "After a fire"),
        ("difference between recover and restore", "Which command"),
        ("migrate a vm to my new host", "Move a VM to another host"),
        ("two servers are on the same host", "Get back to three hosts"),
        ("how far back can I go", "Retention"),
        ("how do I point the backups at my nfs share", "Add a USB disk"),
        ("where do the nightly backups end up", "Where the backups are stored"),
        ("I have 300 GB of photos, will they fit in the backup", "How much data fits"),
        ("when was the last backup", "Check the cluster"),
        ("run the backup now", "Back up the volumes now"),
        ("upload backups to google drive", "Keep an off-site copy"),
        ("I overwrote a config file and need yesterday's version", "Get a deleted file"),
        ("one of my three mini pcs won't power on anymore", "A host is dead"),
        ("the nvme with my vms failed", "A drive or SSD has died"),
        ("my single server's boot drive died and I reinstalled proxmox", "Recover your only host"),
        ("I destroyed the vm in the proxmox gui by accident", "I deleted a VM"),
        ("delete a worker", "Remove a VM"),
        ("a friend gave me another server, how do I add it", "Scenario 3"),
        ("go from one host to three", "Grow from one host"),
        ("I want to sell one of my machines", "Retire a host"),
        ("did last night's backup work", "Check the cluster"),
        ("list restore points", "Backups of the cluster's state"),
        ("added a second nvme, how do I put the vms on it", "Move a VM's disks"),
        ("take a box offline to swap the fan", "Update Proxmox or reboot a host"),
        ("practice disaster recovery", "Test that a backup works"),
        ("exclude a cache from the backups", "Exclude a cache"),
        ("what should I check before a holiday", "What to check before a holiday"),
        ("how do I delete an archive", "Delete an archive"),
        ("get rid of all my backups", "Delete an archive"),
        ("why did my backup fail", "When a nightly backup fails"),
        ("are the nightly archives encrypted", "Encrypt backups"),
    ],
)
def test_question_in_an_owners_words_finds_its_section_first(show, question, title):
    assert show(question).startswith(title)


@pytest.mark.parametrize(
    ("question", "answer"),
    [
        ("Send alerts to my phone", "https://ntfy.sh/TOPIC"),
        ("my laptop died", "ssh-copy-id"),
        ("can I use debian instead of ubuntu", "cloud.debian.org"),
        ("mount my nas", "nfs: {server"),
        ("reboot a proxmox host safely", "homelab stop pve2"),
        ("pass through intel igpu for jellyfin", "--hostpci0"),
        ("give a vm more ram", "VM_MEMORY_2=24G"),
        ("pin the k3s version", "K3S_VERSION"),
        ("prometheus metrics", "exports no metrics"),
        ("where are my backups stored", "~/.local/share/homelab/backups"),
        ("put the vms on a vlan", "vmbr0.40"),
        ("does it run on Windows?", "WSL"),
        ("pods can't resolve DNS names", "--searchdomain"),
        ("SSH says permission denied", "ssh-copy-id"),
        ("what does --host-is-gone do", "removes the VM from k3s and etcd"),
        ("how do I get started", "uv tool install"),
        ("ssh into a node", "homelab ssh k3s-vm-pve1"),
        ("add a second proxmox server", "find the host and add it"),
        ("the power went out", "each host starts its VMs"),
        ("move a vm to another ssd", "Move Storage"),
        ("replace my only host", "Restore them on the new host"),
        ("give another person ssh access", "SSH_PUBKEY_PATH"),
        ("thin pool is full", "fstrim"),
        ("MountVolume.NewMounter initialization failed for volume", "Get the volume back"),
    ],
)
def test_first_screen_answers_a_question(show, question, answer):
    assert answer in " ".join(show(question).splitlines()[:40])


@pytest.mark.parametrize(
    ("question", "worse", "better"),
    [
        pytest.param("reboot a worker", ("Reboot a host", "Text."), ("Reboot a VM", "Text."), id="worker is VM"),
        pytest.param("proxmox servers", ("A server", "Text."), ("A host", "Text."), id="Proxmox server is host"),
        pytest.param("memory", ("Disks", "Text."), ("RAM", "Text."), id="synonym in the manual"),
        pytest.param("quorum", ("One", "Text. Quorum."), ("Two", "Quorum. Text."), id="first sentence"),
        pytest.param("quorum", ("One", "Text. Quorum."), ("Two", "```\nls\n```\nQuorum. Text."), id="after code"),
        pytest.param("old disk", ("Disk, old", "Text."), ("Old disk", "Text."), id="adjacent words"),
        pytest.param("start", ("VM_START", "Start."), ("Start it all up again", "Text."), id="name of a key"),
    ],
)
def test_rule_of_the_ranking(question, worse, better):
    others = [(f"Other {number}", "Nothing.") for number in range(8)]
    sections = [Section("k3s", 1 if "_" in title else 2, title, body) for title, body in (worse, better, *others)]

    assert search(sections, question)[0].title == better[0]


def rank(question, *sections):
    return [section.title for section in search([Section("k3s", 2, *section) for section in sections], question)]


def test_search_term_counts_more_than_the_text():
    assert rank("fuse", ("One", "Text. Fuse."), ("Two", "Text.", "fuse"), ("Three", "Text.")) == ["Two", "One"]


def test_search_term_that_a_question_has_in_full_wins_over_the_same_words_in_others():
    scattered = ("One", "Text.", "full pool, backup job")
    whole = ("Two", "Text.", "pool job, backup full")

    assert rank("a full nightly backup", scattered, whole) == ["Two", "One"]


@pytest.mark.parametrize(
    ("words", "meaning"),
    [
        ("My NUC won\u2019t turn on", "host dead"),
        ("one of my three mini PCs died, what now?", "host dead"),
        ("pve2's SSDs", "host disk"),
        ("k3s-vm-pve2", "vm"),
        ("a new server", "new host"),
        ("my single mini pc", "only host"),
        ("back my photos up", "backup file"),
        ("get the pictures back", "restore file"),
        ("roll it back", "rollback"),
        ("switch them off", "disable"),
        ("200GB", "terabytes"),
        ("last Friday", "earlier friday"),
        ("a Proxmox node", "host"),
        ("stopped, stopping, copies, encryption", "stop stop copy encrypt"),
    ],
)
def test_owners_words_have_the_terms_of_the_manual(words, meaning):
    assert extract_terms(words) == extract_terms(meaning) != []


@pytest.mark.parametrize(
    ("words", "other"),
    [
        ("I deleted a VM", "delete a VM"),
        ("what is not backed up", "what is backed up"),
        ("--host-is-gone", "host is gone"),
        ("one host died", "my only host died"),
        ("my servers", "my hosts"),
        ("homelab-local-lvm-pve1", "homelab local lvm host"),
        ("a program", "a memory"),
        ("error 100", "error 10"),
    ],
)
def test_words_with_another_meaning_keep_other_terms(words, other):
    assert extract_terms(words) != extract_terms(other)


def test_search_terms_belong_to_a_heading_and_stay_few():
    pages = tomllib.loads(SEARCH_TERMS.read_text())
    headings = {(section.page, section.title) for section in read_sections()}
    lines = [line for page in pages.values() for line in page.values()]

    assert [title for name, page in pages.items() for title in page if (name, title) not in headings] == []
    assert sum(len(line.split()) for line in lines) <= MAX_SEARCH_WORDS
    assert [term for line in lines for term in line.split(", ") if not extract_terms(term)] == []


def test_search_terms_find_their_own_section():
    sections = list(read_sections())
    with_terms = [section for section in sections if section.search_terms]

    assert [one.title for one in with_terms if search(sections, one.search_terms)[0] != one] == []


def test_every_section_that_a_message_cites_opens(show):
    cited = re.findall(r"""cite_help\(["'](.+?)["']\)""", SOURCE)
    assert len(cited) == len(re.findall(r"(?<!def )(?<!invocation\.)cite_help\(", SOURCE)) > 0

    for heading in set(cited):
        assert cite_help(heading) == f"`homelab help {heading}`"
        assert show(heading).startswith(f"{heading} (")


def test_every_link_becomes_a_command_with_a_topic_or_the_title_of_one_section(monkeypatch):
    """An exact title always wins, and a search for each link would take too long."""
    monkeypatch.setenv("HOMELAB_TYPED_AS", "homelab")
    sections = [section for section in read_sections() if section.body.strip()]
    titles = [section.title.lower() for section in sections]
    references = set(re.findall(r"\(see `homelab help ([^`]+)`\)", "\n".join(section.body for section in sections)))

    assert len(references) > len(TOPICS)
    for reference in references - set(TOPICS):
        assert re.fullmatch(r'[\w ,.:-]+|"[^"$!]+"', reference), "a shell would act on it"
        assert titles.count(reference.strip('"').lower()) == 1, reference


@pytest.mark.parametrize(
    ("words", "reference"),
    [
        pytest.param("readme", "(see `homelab help I have only one host`)", id="section of another page"),
        pytest.param("repairs", "(see `homelab help self-repair`)", id="whole page"),
        pytest.param(
            "a data disk is damaged", "(see `homelab help Restore a whole VM from a Proxmox backup`)", id="same page"
        ),
        pytest.param("first-month", '(see `homelab help "The virtual IP (VIP)"`)', id="title that needs quotes"),
        pytest.param("runbook", "If the repair fails, restore the VM. ", id="same page, which is shown"),
        pytest.param("readme", "(see `tests/README.md` in the repository)", id="file outside the manual"),
    ],
)
def test_link_says_where_to_read_on(show, words, reference):
    assert reference in " ".join(show(words).split())


def test_every_key_is_a_section():
    assert {section.title for section in read_sections() if section.page == ".env"} == NAMES


@pytest.mark.parametrize(
    ("key", "start"),
    [
        ("max_parallel", "MAX_PARALLEL (.env) The maximum number of images"),
        ("SSH_PORT", "SSH_PORT (.env) The SSH port of the Proxmox hosts. The default is `22`."),
        ("SSH_PORT_3", "SSH_PORT_n (.env) The SSH port of this host."),
    ],
)
def test_key_is_shown_with_its_description(show, key, start):
    assert " ".join(re.sub("---+", "", show(key)).split()).startswith(start)


def test_error_message_finds_its_own_row_of_the_troubleshooting_table(show):
    assert show("etcd has no quorum").startswith("etcd has no quorum (runbook)")


def test_title_in_the_list_of_other_sections_shows_that_section(show):
    listed = re.findall(r"^ • (.+)$", show("rebuild a vm").partition("See also")[2], re.MULTILINE)

    assert len(listed) == 5
    for entry in listed:
        title = entry.rpartition(" (")[0]
        assert show(title).startswith(f"{title}\n=" if title.lower() in TOPICS else entry)


@pytest.mark.parametrize(
    "text", ['"gpu', "gpu AND NOT", "NEAR(gpu", "xyzzy:gpu*", "gpu'; --", "_ gpu", "--gpu", "gpu \udcff 显卡 \x1b[2J"]
)
def test_punctuation_and_operators_are_only_text(show, text):
    assert "--hostpci0" in show(text)


def test_only_the_start_of_a_long_text_is_searched(show):
    assert len(show(f"{'xyzzy ' * 100_000} gpu", exit_code=2)) < 500


def test_start_of_a_word_is_found_if_no_whole_word_is(show):
    assert "slow fdatasync" in show("fdata")


def test_search_works_in_a_python_without_sqlite(show, monkeypatch):
    monkeypatch.setitem(sys.modules, "sqlite3", None)

    assert show("how do I pass through a gpu?").startswith("Pass through a GPU")
    assert "nothing in the manual matches" in show("xyzzy", exit_code=2)


@pytest.mark.parametrize(("word", "unrelated"), [("proxy", "Proxmox has no quorum"), ("mac", "Interrupted commands")])
def test_search_does_not_take_a_word_for_the_start_of_another(show, word, unrelated):
    assert unrelated not in show(word)


@pytest.mark.parametrize("words", ["ipv6", "rebuild", "snippets", "token"])
def test_search_leaves_out_the_notes_on_old_releases(show, words):
    assert "release-notes" not in show(f"the {words}")


def test_help_of_a_command_names_its_topic(show):
    text = show("rebuild")

    assert text.startswith("usage: homelab rebuild")
    assert text.endswith("see also:\n  homelab help rebuilds\n")


@pytest.mark.parametrize(
    ("word", "suggested"),
    [
        ("stauts", "help status"),
        ("hardwrae", "help hardware"),
        ("xyzzy", "help"),
        ("(*", "help"),
        ("what is a xyzzy?", "help"),
    ],
)
def test_unknown_word_gets_a_suggestion(show, word, suggested):
    assert show(word, exit_code=2).splitlines()[2] == f"  homelab {suggested}"


def test_terminal_gets_a_styled_page_in_the_pager(show, monkeypatch, tmp_path):
    use_terminal(monkeypatch, f"tee {tmp_path}/paged")

    assert show("hardware") == ""
    assert (tmp_path / "paged").read_text().startswith("\x1b[1mHardware")


@pytest.mark.parametrize("pager", ["", "/nonexistent/less", "'less"])
def test_page_is_printed_if_there_is_no_usable_pager(show, monkeypatch, pager):
    use_terminal(monkeypatch, pager)

    assert "--hostpci0" in show("hardware")
