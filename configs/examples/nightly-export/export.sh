#!/bin/sh
# Run pg_dump or a similar tool here. It writes to a temporary file first, so no partial export is left.
set -eu
folder=${TREMULA_EXAMPLES:-.}
cat "$folder/data" > "$folder/export.new"
mv "$folder/export.new" "$folder/export"
