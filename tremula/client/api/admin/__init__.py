"""Methods that manage handlers, schedules, webhooks, veto rules, tokens and erasures."""
