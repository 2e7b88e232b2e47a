#!/bin/sh
# The event is on stdin, and its main fields are in the environment. Send an email or a chat message here.
set -eu
folder=${TREMULA_EXAMPLES:-.}
event=$(cat)
printf 'event %s, attempt %s: %s\n' \
    "$TREMULA_HOOK_EVENT_ID" "$TREMULA_HOOK_ATTEMPT" "$event" >> "$folder/leaders.log"
