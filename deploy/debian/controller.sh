#!/bin/sh
# The controller has its own copy of RocksDB, because each release of Debian has that library under another name.
LD_LIBRARY_PATH=/usr/lib/drover exec /usr/lib/drover/drover-controller "$@"
