#!/bin/sh
# The event on stdin names the failed run and its error. Pipe it to `mail -s "export failed" ops@example.com`.
set -eu
cat >> "${TREMULA_EXAMPLES:-.}/mails"
