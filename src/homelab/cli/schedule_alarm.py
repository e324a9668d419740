"""Sets and cancels the silence alarm when the schedule is turned on or off. A failure is a warning.

The alarm is a delayed message at the ntfy server of PING_URL. It is delivered unless scheduled runs keep postponing it.
"""

from pathlib import Path

from homelab import config
from homelab.alerts import sender, silence_alarm
from homelab.context.lifecycle import messages_dir
from homelab.model.alerts import parse_alarm_url
from homelab.model.settings import Secret
from homelab.report import Report
from homelab.runtime.clock import Clock
from homelab.state.schedule import alarm_url, installation

STORE_WAIT_S = 2
"""ntfy.sh stores messages in batches, and cannot cancel one that it has not stored yet."""


def start(env_file: Path | None, report: Report, clock: Clock) -> None:
    """Set the alarm of a schedule on this machine, so that it rings even if no run ever starts."""
    targets = config.load_message_config(env_file)
    follow(targets.ping_url, env_file, report)
    name = report.to_line(config.name_setup(env_file))
    setup = sender.Setup(targets, name, config.file_id(env_file), messages_dir())
    for problem in sender.start_alarm(setup, clock.now()):
        report.warn(problem)


def cancel(env_file: Path | None, report: Report, clock: Clock) -> None:
    """Cancel the alarm after the schedule's removal.

    This does nothing on the machine of `schedule --on`, because another machine may have taken over the schedule.
    """
    if installation.is_on_schedule_host():
        return

    current = parse_alarm_url(config.load_message_config(env_file).ping_url)
    remembered = alarm_url.read(messages_dir(), config.file_id(env_file))
    if current or remembered:
        clock.sleep(STORE_WAIT_S)

    follow(None, env_file, report)  # cancels the remembered alarm
    if current and current != remembered:
        for problem in silence_alarm.cancel(current):
            report.warn(problem)


def follow(url: Secret | None, env_file: Path | None, report: Report) -> None:
    """Note that the schedule now has this PING_URL, and cancel the alarm of its previous one."""
    for problem in silence_alarm.switch_to(url, messages_dir(), config.file_id(env_file)):
        report.warn(problem)
