#!/usr/bin/env bash
# data-juicer 1.6.1 cannot import any operator with jsonargparse 5.0.0, which a fresh installation
# selects.
#
# data-juicer requires jsonargparse without an upper limit. Its filter for the motion of videos
# imports `dict_to_namespace`, which version 5 no longer has. The package `data_juicer.ops` imports
# all filters, so pipelines without videos fail too. pip reports no conflict.
#
# Observed, for `from data_juicer.ops.filter import TextLengthFilter`:
#   jsonargparse 5.0.0    ImportError: cannot import name 'dict_to_namespace' from 'jsonargparse'
#   jsonargparse 4.55.0   works
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
install=("$folder/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile)
import_filter=("$folder/venv/bin/python" -c "from data_juicer.ops.filter import TextLengthFilter")

"${install[@]}" aiohttp==3.14.5 datasets==5.2.0 jsonargparse==5.0.0 py-data-juicer==1.6.1 \
  ray==2.61.0 torch==2.13.0
if "${import_filter[@]}" 2> "$folder/error"; then
  echo "The import works with jsonargparse 5.0.0."
  exit 1
fi
grep -o "ImportError: cannot import name 'dict_to_namespace' from 'jsonargparse'" "$folder/error"

"${install[@]}" jsonargparse==4.55.0
"${import_filter[@]}"
echo "The import works with jsonargparse 4.55.0."
