"""Messages that wait before they are delivered: delay levels, timers, cron schedules and transactions."""
