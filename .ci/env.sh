#!/usr/bin/env bash
# Source this file to use the tools that .ci/install-tools has installed.

export RAFTKV_TOOLS=${RAFTKV_TOOLS:-$HOME/.cache/raftkv-tools}
export PATH=$RAFTKV_TOOLS/ruff/bin:$RAFTKV_TOOLS/eslint/bin:$RAFTKV_TOOLS/site/bin:$PATH
export PATH=$RAFTKV_TOOLS/linters/bin:$RAFTKV_TOOLS/python/bin:$RAFTKV_TOOLS/prometheus/usr/bin:$PATH:/usr/sbin
export PATH=$RAFTKV_TOOLS/s3/bin:$PATH:$RAFTKV_TOOLS/etcd/bin:$RAFTKV_TOOLS/helm/bin
export PATH=$PATH:$RAFTKV_TOOLS/traefik/bin
export NODE_PATH=$RAFTKV_TOOLS/node/lib/node_modules:$RAFTKV_TOOLS/eslint/lib/node_modules

# The tools may come through an HTTP proxy, but that cannot reach the servers that the scripts start.
export no_proxy=127.0.0.1,localhost,${no_proxy:-${NO_PROXY-}}
