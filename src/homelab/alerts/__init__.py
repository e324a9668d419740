"""Decides whether a scheduled run notifies the owner, and sends that. A problem passes three gates:

1. `excuses`: has it lasted, and does nothing explain it?
2. `state/schedule/reported.py`: is it news? The report asks that, because cron mails what it prints.
3. `sender.choose_message`: is it an alert, a reminder or an all-clear for this target?
"""
